//! Findings about the free space of pools and of volumes.

use super::code::Code;
use super::observation::{Observation, disk_subject, some_of};
use holdfast_types::escape::argument;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_types::readable;
use holdfast_types::size::MIB;
use holdfast_wire::health::{Finding, VolumeUse, pool_subject, volume_subject};
use holdfast_wire::pools::PoolStatus;

/// A disk is nearly full below this percentage of free space above its reserve. It takes no new groups from 12.5 % on.
const DISK_FREE_PERCENT: u64 = 15;
/// A volume is nearly full from this percentage of a limit on.
const VOLUME_USED_PERCENT: u64 = 90;
/// A write is refused as a whole, so a volume is full once less than one large write, or 1 % of a small limit, is left.
const VOLUME_FULL_BYTES: u64 = MIB;

pub(super) fn findings(seen: &Observation) -> Vec<Finding> {
    let pools = seen.pools.0.iter().filter_map(|one| pool(seen, one));
    pools.chain(seen.volumes.iter().filter_map(volume)).chain(seen.overfull.iter().map(|name| overfull(name))).collect()
}

fn overfull(name: &str) -> Finding {
    let subject = volume_subject(name);
    let summary = format!("{subject} stores more than twice its limit on the storage nodes");
    let action = "Wait if many of its files were just removed. Otherwise fence any mount that you do not trust, and change \
                  its limit with: holdfast volume limit";
    Code::VolumeOverfull.finding(subject, summary, action)
}

/// Every file is spread over all groups, so the fullest disk decides.
fn pool(seen: &Observation, pool: &PoolStatus) -> Option<Finding> {
    let deleted_bytes = seen.deleted.bytes.get(&pool.id?);
    let name = if seen.pools.are_named() { format!("pool {}", pool.name) } else { "the pool".into() };
    let mut full = Vec::new();
    let mut nearly = Vec::new();
    for node in seen.status.storage.iter().filter(|node| node.alive && node.home_of + node.leaving_of > 0) {
        for disk in node.disks.iter().filter(|disk| !disk.failed && disk.capacity > 0 && pool.has((node.id, disk.id))) {
            let Some(facts) = seen.disks.get(&(node.id, disk.id)) else { continue };
            let room = disk.free.saturating_sub(facts.reserve);
            let size = disk.capacity.saturating_sub(facts.reserve);
            if room < CHUNK_BYTES {
                full.push(disk_subject(node.id, disk.id));
            } else if room < size / 100 * DISK_FREE_PERCENT {
                nearly.push(format!("{} has {} left", disk_subject(node.id, disk.id), readable::bytes(room)));
            }
        }
    }
    let action = "Remove files, or delete and purge volumes (holdfast volume list --usage), free those disks of other \
                  data, or add a node.";
    let action = match deleted_bytes {
        None => action.to_owned(),
        Some(bytes) => format!(
            "Deleted volumes hold {} until their retention ends (holdfast volume list --deleted). `holdfast \
             volume purge` frees that space now, and cannot be undone. {action}",
            readable::bytes(*bytes)
        ),
    };
    if !full.is_empty() {
        return Some(Code::PoolFull.finding(
            pool_subject(pool),
            format!("{name} is full: no space on {}", some_of(&full)),
            action,
        ));
    }
    let summary = || format!("{name} is nearly full: {}, not counting the reserve", some_of(&nearly));
    (!nearly.is_empty()).then(|| Code::PoolNearlyFull.finding(pool_subject(pool), summary(), action))
}

fn volume(volume: &VolumeUse) -> Option<Finding> {
    let VolumeUse { record, bytes, inodes, .. } = volume;
    let fill = |used: u64, limit: u64, margin: u64| {
        if limit.saturating_sub(used) < margin {
            return Some(Code::VolumeFull);
        }
        let nearly = u128::from(used) * 100 >= u128::from(limit) * u128::from(VOLUME_USED_PERCENT);
        nearly.then_some(Code::VolumeNearlyFull)
    };
    let of_bytes = record.bytes_max.and_then(|limit| {
        let code = fill(*bytes, limit, (limit / 100).clamp(BLOCK_BYTES, VOLUME_FULL_BYTES))?;
        let used = format!("{} of {}", readable::bytes(*bytes), readable::bytes(limit));
        Some((code, used, format!("--bytes {}", doubled(limit.max(*bytes)))))
    });
    let of_inodes = record.inodes_max.and_then(|limit| {
        let code = fill(*inodes, limit, 1)?;
        Some((
            code,
            format!("{inodes} of {limit} inodes"),
            format!("--inodes {}", limit.max(*inodes).max(1).saturating_mul(2)),
        ))
    });
    let (code, used, flag) =
        of_inodes.into_iter().chain(of_bytes).max_by_key(|(code, ..)| *code == Code::VolumeFull)?;
    let subject = volume_subject(&record.name);
    let summary =
        format!("{subject} is {}: it uses {used}", if code == Code::VolumeFull { "full" } else { "nearly full" });
    let action = format!(
        "Remove files, or raise its limit, for example: holdfast volume limit {flag} {}",
        argument(&record.name)
    );
    Some(code.finding(subject, summary, action))
}

/// At least twice a size, as one word of a command.
fn doubled(bytes: u64) -> String {
    match (bytes.div_ceil(MIB) * 2).max(1) {
        mebibytes if mebibytes.is_multiple_of(1024) => format!("{}GiB", mebibytes / 1024),
        mebibytes => format!("{mebibytes}MiB"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_wire::volume::VolumeRecord;

    fn code(bytes: (u64, Option<u64>), inodes: (u64, Option<u64>)) -> Option<String> {
        let record =
            VolumeRecord { bytes_max: bytes.1, inodes_max: inodes.1, ..crate::tables::volume::example_record() };
        volume(&VolumeUse { record, bytes: bytes.0, inodes: inodes.0, sessions: 0 }).map(|finding| finding.code)
    }

    #[test]
    fn the_fuller_limit_decides() {
        let (nearly, full) =
            (Some("volume_nearly_full".to_owned()), Some(holdfast_wire::health::VOLUME_FULL.to_owned()));
        let limit = Some(1000 * MIB);
        assert_eq!(code((u64::MAX, None), (u64::MAX, None)), None);
        assert_eq!(code((899 * MIB, limit), (8, Some(10))), None);
        assert_eq!(code((900 * MIB, limit), (1, None)), nearly);
        assert_eq!(code((999 * MIB + 1, limit), (9, Some(10))), full);
        assert_eq!(code((900 * MIB, limit), (10, Some(10))), full);
        assert_eq!(code((2000 * MIB, limit), (1, None)), full, "the limit was lowered");
        assert_eq!(code((0, Some(0)), (1, None)), full);
        assert_eq!(code((0, Some(u64::MAX)), (1, Some(u64::MAX))), None);
    }

    #[test]
    fn the_suggested_limit_is_higher() {
        assert_eq!([0, 1, 3 * MIB, 10 << 30].map(doubled), ["1MiB", "2MiB", "6MiB", "20GiB"]);
    }

    #[test]
    fn a_name_in_a_command_stays_one_argument() {
        assert_eq!(["db-1", "-x", "a b; $(c)", "it's"].map(argument), ["db-1", "-- -x", "'a b; $(c)'", r#""it's""#]);
    }
}
