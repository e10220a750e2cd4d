//! `holdfast volume move`.

use crate::common::{LEADER_TIMEOUT, ask_status_v2};
use crate::names;
use crate::output::Output;
use crate::progress::Progress;
use crate::schedule::describe;
use anyhow::{Context, Result, bail, ensure};
use holdfast_args::MoveArguments;
use holdfast_args::terminal::signals;
use holdfast_backup::{Control, MoveStep, finish_move};
use holdfast_client::{Cluster, ClusterFile, Moves, Snapshots, list_pools};
use holdfast_types::pool::DEFAULT_POOL;
use holdfast_types::{escape, readable};
use holdfast_volume::Volumes;
use holdfast_wire::moves::{Destination, Move, RENEWAL, retired_name};
use holdfast_wire::pools::Placement;
use holdfast_wire::upgrade::ClusterStatusV2;
use holdfast_wire::volume::VolumeRecord;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// How long the check of the pool's room waits for the sizes of the snapshots.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);

/// Where a volume is.
#[derive(Clone, PartialEq, Eq, Serialize)]
struct Place {
    pool: String,
    replicas: u32,
    shard: u32,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pool={} replicas={} shard={}", escape::name(&self.pool), self.replicas, self.shard)
    }
}

/// Where a volume is, with the given parts of a destination in place of its own.
fn place_of(status: &ClusterStatusV2, record: &VolumeRecord, given: &Destination) -> Place {
    let pools = status.pools();
    let pool = match &given.placement.pool {
        Some(name) => pools.named(name).map_or(name.as_str(), |pool| &pool.name),
        None => pools.name_of(record.pool()).unwrap_or(DEFAULT_POOL),
    };
    let replicas = given.placement.replicas.or(record.replicas()).unwrap_or(status.status.replicas);
    Place { pool: pool.into(), replicas, shard: given.shard.unwrap_or(record.id.shard()).0 }
}

/// Runs the command. `used` is the size of the volume's files, if that is known.
pub async fn run(
    file: &ClusterFile,
    cluster: &Cluster,
    wanted: MoveArguments,
    used: Option<u64>,
    output: Output,
) -> Result<()> {
    let MoveArguments { name, pool, replicas, shard, cancel } = wanted;
    let moves = Moves::of(cluster, LEADER_TIMEOUT);
    let facts = describe(cluster, &name).await?;
    let shown = escape::name(&name);
    let unfinished = moves.find(facts.record.id).await?;
    if cancel {
        if let Some(unfinished) = &unfinished {
            moves.cancel(unfinished).await?;
        }
        let text = match unfinished {
            Some(_) => format!("cancelled the move of volume {shown}"),
            None => format!("volume {shown} is not being moved"),
        };
        return output.print(&json!({ "volume": name, "cancelled": unfinished.is_some() }), text);
    }
    if replicas.is_some() {
        crate::common::warn_of_one_replica(cluster, replicas).await;
    }
    let destination = Destination { placement: Placement { pool, replicas }, shard };
    let stay = Destination::default();
    let status = ask_status_v2(cluster).await?;
    let from = place_of(&status, &facts.record, &stay);
    if unfinished.is_none() {
        ensure!(destination != stay, "volume {shown} is not being moved; give --pool, --replicas or --shard");
        let to = place_of(&status, &facts.record, &destination);
        if to != from {
            require_room(cluster, &facts.record, used.unwrap_or(0), &to).await?;
        }
    }
    let Some(own) = moves.begin(&facts, &destination).await? else {
        let value = json!({ "volume": name, "id": facts.record.id, "moved": false, "from": from, "to": from });
        return output.print(&value, format!("volume {shown} is at {from} already"));
    };
    // The copy may be its pool's first volume, which gives the pool a number.
    let to = place_of(&ask_status_v2(cluster).await?, &own.copy, &stay);
    eprintln!("moving volume {shown} from {from} to {to}");
    let display = Arc::new(Display::default());
    let announce = |step| display.announce(step);
    let reporter = Arc::clone(&display);
    let control =
        Control { progress: Some(Arc::new(move |at| reporter.report(at))), cancel: Some(signals::shutdown()?.1) };
    let moved = finish_move(file, cluster, &own, &announce, &control).await;
    display.end_step();
    if moved.is_err() && was_cancelled(cluster, &own).await {
        bail!(
            "the move of volume {shown} was cancelled, and has changed nothing. The cluster does that if the target runs \
             short of space or loses data; `holdfast events` has the cause"
        );
    }
    let moved = moved.with_context(|| {
        format!("the move of volume {shown} has stopped; repeat the command to continue it, or pass --cancel")
    })?;
    let text = format!(
        "moved volume {shown} to {to}\nTake a metadata backup now: an older one knows the volume only in its old place.\n\
         The old data counts as a deleted volume. To free its space after that backup: holdfast volume purge \
         --id {} {}",
        facts.record.id.0,
        escape::argument(&retired_name(&name))
    );
    output.print(&json!({ "volume": name, "id": moved.id, "moved": true, "from": from, "to": to }), text)
}

/// Whether a move has ended and left its volume in place.
async fn was_cancelled(cluster: &Cluster, own: &Move) -> bool {
    matches!(Moves::of(cluster, RENEWAL).find(own.volume.id).await, Ok(None))
        && describe(cluster, &own.volume.name).await.is_ok_and(|now| now.record.id == own.volume.id)
}

/// Refuses a move that cannot fit. The leader cancels one that turns out not to, and refuses a pool that lacks nodes.
async fn require_room(cluster: &Cluster, record: &VolumeRecord, files_bytes: u64, to: &Place) -> Result<()> {
    let pools = list_pools(cluster, LEADER_TIMEOUT).await?;
    if pools.named(&to.pool).is_none_or(|pool| pool.nodes < to.replicas || pool.space.is_none()) {
        return Ok(());
    }
    let placement = Placement { pool: Some(to.pool.clone()), replicas: Some(to.replicas) };
    let available = Volumes::new(cluster.clone(), "").available_bytes(&placement).await?;
    let used = bytes_needed(cluster, record, files_bytes).await?;
    ensure!(
        used <= available,
        "volume {} and its snapshots hold at least {}, and pool {} has room for {} with replicas={}; add disks, or free some space",
        escape::name(&record.name),
        readable::bytes(used),
        escape::name(&to.pool),
        readable::bytes(available),
        to.replicas
    );
    Ok(())
}

/// A lower bound for the space of a volume's files and snapshots.
async fn bytes_needed(cluster: &Cluster, record: &VolumeRecord, files_bytes: u64) -> Result<u64> {
    let own = names::snapshots_of(cluster, record.id).await?;
    if own.is_empty() {
        return Ok(files_bytes);
    }
    let held = Snapshots::of(cluster, LEADER_TIMEOUT).measure(record.family(), SURVEY_TIMEOUT).await?;
    let held = held.unwrap_or_default();
    let exclusive: u64 = own.iter().filter_map(|snapshot| held.get(&snapshot.id)).sum();
    // That leaves out what several snapshots share. But whatever one holds beyond the size of the next is not in the next.
    let sizes: Vec<u64> = own.iter().map(|snapshot| snapshot.bytes).chain([files_bytes]).collect();
    let removed: u64 = sizes.array_windows().map(|[before, after]| before.saturating_sub(*after)).sum();
    Ok(files_bytes + exclusive.max(removed))
}

/// Shows the steps of a move on standard error.
#[derive(Default)]
struct Display {
    progress: Mutex<Option<Progress>>,
    /// What the move waits for. The passes that it makes meanwhile are not announced.
    awaited: Mutex<Option<MoveStep>>,
}

impl Display {
    fn announce(&self, step: MoveStep) {
        self.end_step();
        let mut awaited = self.awaited.lock();
        let text = match &step {
            _ if awaited.as_ref() == Some(&step) => return,
            MoveStep::Pass if awaited.is_some() => return,
            MoveStep::Pass => "copying the volume's present contents".into(),
            MoveStep::Snapshot(name) => format!("copying snapshot {}", escape::name(name)),
            MoveStep::AwaitUnmount(mounts) => format!(
                "ready to finish once the volume and its snapshots are unmounted ({} left). Stop their users, and \
                 start them again at once; new mounts wait for the move. To see where: holdfast sessions",
                readable::count((*mounts).into(), "mount")
            ),
            MoveStep::Blocked(reason) => format!("waiting: {}", escape::line(reason)),
        };
        if matches!(step, MoveStep::AwaitUnmount(_) | MoveStep::Blocked(_)) {
            *awaited = Some(step);
        }
        eprintln!("{text}");
    }

    fn report(&self, at: holdfast_backup::Progress) {
        let mut progress = self.progress.lock();
        let progress = progress.get_or_insert_with(|| Progress::new("copy (MiB)"));
        progress.describe(format!("{} inodes", at.inodes), None);
        progress.at(0, at.done >> 20, at.total.div_ceil(1 << 20));
    }

    fn end_step(&self) {
        if let Some(progress) = self.progress.lock().take() {
            progress.end();
        }
    }
}
