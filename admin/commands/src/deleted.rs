//! `holdfast volume delete`, `undelete`, `purge`, `retention` and `list --deleted`.

use crate::clock::date;
use crate::common::{LEADER_TIMEOUT, print_table};
use crate::confirm::Prompt;
use crate::output::Output;
use crate::{mounted, names};
use anyhow::{Result, bail, ensure};
use holdfast_client::{Cluster, RequestError};
use holdfast_config::Span;
use holdfast_types::{VolumeId, escape, readable};
use holdfast_wire::deletion::{DeletedPage, DeletedVolume, INLINE_LABEL, UNRETAINED_LABEL};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::reply::Reply;
use holdfast_wire::scheduler::is_scheduled;
use holdfast_wire::snapshot::{Snapshot, split_name};
use holdfast_wire::volume::{VolumeFacts, VolumeRecord};
use serde::Serialize;
use serde_json::json;
use std::time::Duration;

const LIST: &str = "`holdfast volume list --deleted`";

/// A deleted volume in JSON, documented in docs/reference/monitoring.md. Fields may only be added.
#[derive(Serialize)]
pub struct DeletedReport {
    id: u64,
    pub(crate) name: String,
    pub(crate) bytes_used: u64,
    inodes_used: u64,
    deleted_at: String,
    seconds_left: u64,
}

/// The totals of the deleted volumes in `status --json`. Fields may only be added.
#[derive(Serialize)]
pub struct DeletedTotals {
    volumes: usize,
    bytes_used: u64,
}

impl DeletedTotals {
    /// `None` if the leader does not tell in time.
    pub(crate) async fn ask(cluster: &Cluster, patience: Duration) -> Option<Self> {
        let volumes = tokio::time::timeout(patience, all(cluster)).await.ok()?.ok()?;
        let bytes_used = volumes.iter().map(|volume| volume.bytes).fold(0, u64::saturating_add);
        Some(Self { volumes: volumes.len(), bytes_used })
    }

    /// The line in `status`, if there are any.
    pub(crate) fn line(&self) -> Option<String> {
        let volumes =
            if self.volumes == 1 { "1 volume holds".into() } else { format!("{} volumes hold", self.volumes) };
        let bytes = readable::bytes(self.bytes_used);
        (self.volumes > 0).then(|| format!("deleted   {volumes} {bytes}; `holdfast volume purge` frees that now"))
    }
}

async fn ask<R: Reply>(cluster: &Cluster, request: Request) -> Result<R, RequestError> {
    cluster.ask(request, LEADER_TIMEOUT).await
}

/// A page of deleted volumes.
async fn page(cluster: &Cluster, after: VolumeId) -> Result<DeletedPage> {
    Ok(ask(cluster, Request::ListDeleted { after }).await?)
}

async fn retention_seconds(cluster: &Cluster) -> Result<u64> {
    Ok(page(cluster, VolumeId(u64::MAX)).await?.retention_seconds)
}

/// A retention, exactly: `36 h`, `7 days`.
fn period(seconds: u64) -> String {
    if seconds.is_multiple_of(86_400) {
        readable::seconds(seconds)
    } else {
        Span(Duration::from_secs(seconds)).to_string()
    }
}

/// All deleted volumes, oldest first.
pub(crate) async fn all(cluster: &Cluster) -> Result<Vec<DeletedVolume>> {
    let mut all = page(cluster, VolumeId(0)).await?.volumes;
    while let Some(last) = all.last() {
        let more = page(cluster, last.record.id).await?.volumes;
        if more.is_empty() {
            break;
        }
        all.extend(more);
    }
    all.sort_unstable_by_key(|volume| volume.order);
    Ok(all)
}

/// The deleted volumes of a name, oldest first, or the one with this id. Never empty.
async fn named(cluster: &Cluster, name: &str, id: Option<u64>) -> Result<Vec<DeletedVolume>> {
    let mut found = all(cluster).await?;
    found.retain(|volume| volume.record.name == name && id.is_none_or(|id| volume.record.id.0 == id));
    let with = id.map(|id| format!(" with id {id}")).unwrap_or_default();
    ensure!(!found.is_empty(), "there is no deleted volume {name:?}{with}; see {LIST} and `holdfast events`");
    Ok(found)
}

/// The value of `volume list --deleted --json`.
pub async fn list(cluster: &Cluster) -> Result<Vec<DeletedReport>> {
    let report = |DeletedVolume { record, at, seconds_left, bytes, inodes, .. }| DeletedReport {
        id: record.id.0,
        name: record.name,
        bytes_used: bytes,
        inodes_used: inodes,
        deleted_at: date(at),
        seconds_left,
    };
    Ok(all(cluster).await?.into_iter().map(report).collect())
}

/// Prints the deleted volumes.
pub(crate) async fn print_list(cluster: &Cluster, output: Output) -> Result<()> {
    let volumes = list(cluster).await?;
    if output.json {
        return output.print(&volumes, "");
    }
    let row = |volume: DeletedReport| {
        let used = readable::bytes(volume.bytes_used);
        let left = readable::seconds(volume.seconds_left);
        [volume.name, volume.id.to_string(), used, volume.inodes_used.to_string(), volume.deleted_at, left]
    };
    let head = ["NAME", "ID", "USED", "INODES", "DELETED", "PURGED IN"].map(str::to_owned);
    print_table(&std::iter::once(head).chain(volumes.into_iter().map(row)).collect::<Vec<_>>())
}

/// Deletes a volume. `now` also purges it.
pub(crate) async fn delete(cluster: &Cluster, name: &str, now: bool, prompt: Prompt, output: Output) -> Result<()> {
    let facts: VolumeFacts = match ask(cluster, Request::DescribeVolume { name: name.into() }).await {
        Ok(facts) => facts,
        Err(error @ RequestError::Refused(MetadataError::NoVolume { .. })) if split_name(name).is_some() => {
            bail!("{error}; delete a snapshot with `holdfast snapshot delete`")
        }
        Err(error) => return Err(error.into()),
    };
    let id = facts.record.id;
    let retention = retention_seconds(cluster).await?;
    let is_unretained = [INLINE_LABEL, UNRETAINED_LABEL].iter().any(|label| facts.labels.contains_key(*label));
    let kept = if now || is_unretained { 0 } else { retention };
    let period = period(kept);
    prompt.ask(&match kept {
        0 => format!("This deletes volume {name:?} and purges all its files at once. It cannot be undeleted."),
        _ => format!("This deletes volume {name:?}. It can be undeleted for {period}."),
    })?;
    let snapshots = names::snapshots_of(cluster, id).await?;
    if let Err(error) = delete_seen(cluster, facts).await {
        return Err(mounted::explain(cluster, error, &format!("delete volume {name:?}")).await);
    }
    if now && retention > 0 {
        ask::<Response>(cluster, Request::PurgeVolume { volume: id }).await?;
    }
    if !now && retention == 0 {
        eprintln!("holdfast: this deletion cannot be undone; see `holdfast volume retention`");
    }
    let text = match kept {
        0 => "deleted; its space is freed in the background".into(),
        _ => format!("deleted; `holdfast volume undelete` restores it within {period}"),
    };
    print_deleted(id, name, kept, text, &snapshots, output)
}

/// Prints the result of a deletion or purge, and the snapshots that outlive the volume.
fn print_deleted(
    id: VolumeId,
    name: &str,
    kept: u64,
    mut text: String,
    snapshots: &[Snapshot],
    output: Output,
) -> Result<()> {
    const SHOWN: usize = 5;
    let lasting = snapshots.iter().filter(|snapshot| !is_scheduled(snapshot));
    let lasting: Vec<String> = lasting.map(Snapshot::full_name).collect();
    if !lasting.is_empty() {
        let some = lasting.iter().take(SHOWN).map(|full| escape::name(full)).collect::<Vec<_>>().join(", ");
        let more = if lasting.len() > SHOWN { format!(" and {} more", lasting.len() - SHOWN) } else { String::new() };
        text += &format!("\nthese snapshots remain, and hold space until `holdfast snapshot delete`: {some}{more}");
    }
    if snapshots.len() > lasting.len() {
        text += &format!("\nscheduled snapshots that are purged with it: {}", snapshots.len() - lasting.len());
    }
    output.print(&json!({ "name": name, "deleted": true, "id": id, "kept_seconds": kept, "snapshots": lasting }), text)
}

/// Deletes the volume that was described, and no later one of its name.
async fn delete_seen(cluster: &Cluster, mut facts: VolumeFacts) -> Result<()> {
    loop {
        let name = facts.record.name.clone();
        let seen = Some((facts.record.id, facts.labels_version));
        match ask(cluster, Request::DeleteVolume { name, seen }).await {
            Ok(Response::Done) => return Ok(()),
            // It is also gone if the answer to an earlier attempt was lost.
            Err(RequestError::Refused(MetadataError::NoVolume { .. })) => return require_gone(cluster, &facts).await,
            Ok(changed) => facts = VolumeFacts::of(changed)?,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Fails if a volume has lost its id only by a move.
async fn require_gone(cluster: &Cluster, facts: &VolumeFacts) -> Result<()> {
    let name = &facts.record.name;
    match ask(cluster, Request::DescribeVolume { name: name.clone() }).await {
        Ok(Response::VolumeFacts(now)) if now.iter().any(|now| now.first_id() == facts.first_id()) => {
            bail!("volume {name:?} has just moved, and was not deleted; run the command again")
        }
        Ok(_) | Err(RequestError::Refused(MetadataError::NoVolume { .. })) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Undeletes the volume with this id, or else the last one that was deleted under this name.
pub(crate) async fn undelete(
    cluster: &Cluster,
    name: &str,
    id: Option<u64>,
    new: Option<String>,
) -> Result<VolumeRecord> {
    let mut found = named(cluster, name, id).await?;
    let volume = found.swap_remove(found.len() - 1).record.id;
    let record: VolumeRecord =
        match ask(cluster, Request::UndeleteVolume { volume, name: new.unwrap_or_else(|| name.into()) }).await {
            Ok(record) => record,
            Err(RequestError::Refused(MetadataError::VolumeExists { name })) => {
                bail!("cannot undelete: a volume {name:?} exists; choose another name with --as NEW-NAME")
            }
            Err(error) => return Err(error.into()),
        };
    if !found.is_empty() {
        eprintln!("holdfast: {} more of that name stay deleted, from earlier deletions; see {LIST}", found.len());
    }
    Ok(record)
}

/// Purges a deleted volume. Unlike `undelete`, it never chooses among several.
pub(crate) async fn purge(
    cluster: &Cluster,
    name: &str,
    id: Option<u64>,
    prompt: Prompt,
    output: Output,
) -> Result<()> {
    let found = named(cluster, name, id).await?;
    let [DeletedVolume { record, bytes, .. }] = found.as_slice() else {
        bail!(
            "{} deleted volumes have the name {name:?}; choose one from {LIST}, and give `volume purge` its --id",
            found.len()
        );
    };
    let volume = record.id;
    let bytes = readable::bytes(*bytes);
    prompt.ask(&format!("This purges the deleted volume {name:?} (id {}, {bytes}). It cannot be undone.", volume.0))?;
    let snapshots = names::snapshots_of(cluster, volume).await?;
    ask::<Response>(cluster, Request::PurgeVolume { volume }).await?;
    let text = format!("purged {}; its space is freed in the background", escape::name(name));
    print_deleted(volume, name, 0, text, &snapshots, output)
}

/// Shows the retention, after setting it if `new` is given.
pub(crate) async fn retention(cluster: &Cluster, new: Option<u64>, output: Output) -> Result<()> {
    if let Some(seconds) = new {
        ask::<Response>(cluster, Request::SetRetention { seconds }).await?;
    }
    let seconds = retention_seconds(cluster).await?;
    let text = match seconds {
        0 if new.is_none() => {
            "deleted volumes are purged at once: the retention is 0, or the upgrade is not finalized".into()
        }
        0 => "deleted volumes are purged at once".into(),
        _ => format!("deleted volumes are kept for {}", period(seconds)),
    };
    output.print(&json!({ "retention_seconds": seconds }), text)
}
