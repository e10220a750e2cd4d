//! Compares an existing volume with the options of a repeated create.

use crate::error::CallError;
use crate::options::Wanted;
use crate::volumes::Volume;
use holdfast_config::Size;
use holdfast_volume::describe_rates;
use holdfast_wire::pools::Pools;
use holdfast_wire::schedule::Schedule;

/// Checks an existing volume against the requested options. Omitted options match any value. So does a place from
/// which the volume has moved, because the options of a Compose file or a service stay as they were.
pub(crate) fn as_wanted(present: &Volume, wanted: &Wanted, pools: &Pools) -> Result<(), CallError> {
    let differs = |option, has: String, wanted: String| {
        Err(CallError::Differs { name: present.name.clone(), option, present: has, wanted })
    };
    let size = |bytes: Option<u64>| bytes.map_or("no limit".into(), |bytes| Size(bytes).to_string());
    if let Some(bytes) = wanted.size_bytes.filter(|bytes| present.size_bytes != Some(*bytes)) {
        return differs("size", size(present.size_bytes), size(Some(bytes)));
    }
    if let Some(copies) =
        wanted.replicas.filter(|copies| present.replicas != Some(*copies) && !present.former.has_replicas(*copies))
    {
        let has = present.replicas.map_or_else(|| "the cluster's".into(), |has| has.to_string());
        return differs("replicas", has, copies.to_string());
    }
    if let Some(pool) =
        wanted.pool.clone().filter(|pool| !pools.is_name_of(pool, present.pool) && !present.former.has_pool(pool))
    {
        return differs("pool", pools.name_of(present.pool).unwrap_or("unknown").into(), pool);
    }
    if let Some(access) = wanted.access.filter(|access| present.access != *access) {
        return differs("access", present.access.to_string(), access.to_string());
    }
    if let Some(flag) = wanted.read_only.filter(|flag| present.read_only != *flag) {
        return differs("read-only", present.read_only.to_string(), flag.to_string());
    }
    if let Some(flag) = wanted.browse_snapshots.filter(|flag| present.browse_snapshots != *flag) {
        return differs("browse-snapshots", present.browse_snapshots.to_string(), flag.to_string());
    }
    // Release 0.5.0 has not recorded `notify=false`, so a volume without the option matches both values.
    if let Some((has, flag)) = present.notify.zip(wanted.notify).filter(|(has, flag)| has != flag) {
        return differs("notify", has.to_string(), flag.to_string());
    }
    if let Some(rule) = wanted.open.filter(|rule| present.open != *rule) {
        return differs("open", present.open.to_string(), rule.to_string());
    }
    if let Some(from) = wanted.from.clone().filter(|_| present.from != wanted.from) {
        return differs("from", present.from.clone().unwrap_or_else(|| "none".into()), from);
    }
    let rates = wanted.rates.after(present.rates);
    if rates != present.rates {
        return differs("rates", describe_rates(&present.rates), describe_rates(&rates));
    }
    let Some(Schedule { snapshots, backups }) = &wanted.schedule else { return Ok(()) };
    if let Some(rules) = snapshots.as_ref().filter(|_| present.schedule.snapshots != *snapshots) {
        let has = present.schedule.snapshots.as_ref().map_or_else(|| "none".into(), ToString::to_string);
        return differs("snapshots", has, rules.to_string());
    }
    if let Some((rules, target)) = backups.as_ref().filter(|_| present.schedule.backups != *backups) {
        let has = present.schedule.backups.as_ref();
        let has = has.map_or_else(|| "none".into(), |(rules, target)| format!("{rules} to {target:?}"));
        return differs("backups", has, format!("{rules} to {target:?}"));
    }
    Ok(())
}
