//! Directed scenarios for the ceiling on a volume's size. One host writes past the metadata service, as a modified mount
//! could, and another is honest.

use super::crossing::run_told;
use super::timing::{create_open, mount};
use super::{Failure, Outcome, Sim};
use crate::VOLUME;
use crate::net::Body;
use bytes::Bytes;
use holdfast_client_core::HandleId;
use holdfast_journal::memory::Loss;
use holdfast_types::checksum::piece_sums;
use holdfast_types::{ChunkIndex, ChunkKey, Generation, GroupId, InodeId, Sequence, ShardId, SnapshotNumber, Term};
use holdfast_wire::chunk::{ChunkOp, ChunkRequest, Tracking};
use holdfast_wire::health::Health;
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::volume::Limits;
use std::ops::Range;
use std::time::Duration;

/// Deadline for a scenario.
const OVER_BY: Duration = Duration::from_secs(60);
const HONEST: usize = 0;
const MODIFIED: usize = 1;
/// The modified host writes one chunk of this size at each step.
const CHUNK_BYTES: u64 = 16 << 10;
const STEP: Duration = Duration::from_millis(50);
const LIMIT_BYTES: u64 = 16 * CHUNK_BYTES;
const SLACK_BYTES: u64 = 8 * CHUNK_BYTES;
const CEILING_BYTES: u64 = 2 * LIMIT_BYTES + SLACK_BYTES;
/// What the modified host writes in the 3 s that an audit and its verdict may take.
const OVERSHOOT_BYTES: u64 = 60 * CHUNK_BYTES;
/// No file has this number.
const INODE: InodeId = InodeId(1 << 40);

/// The requests of the modified host.
#[derive(Default)]
struct Intruder {
    sent: u64,
}

impl Intruder {
    /// Sends one request for each of these chunks.
    fn send(
        &mut self,
        sim: &mut Sim,
        chunks: Range<u64>,
        op: impl Fn(ChunkKey) -> (ChunkOp, Bytes),
    ) -> Result<(), String> {
        let session = sim.session_of(MODIFIED).ok_or("the mount has no session")?;
        let map = sim.leaders_map().ok_or("shard 0 has no leader")?;
        let volume = map.session(session).ok_or("the session has ended")?.volume;
        for index in chunks.map(ChunkIndex) {
            let group = GroupId::of(volume, INODE, index, map.formed());
            let view = map.view(group).ok_or("the pool is not formed")?;
            let (op, payload) =
                op(ChunkKey { volume, inode: INODE, generation: Generation(1), index, born: SnapshotNumber(0) });
            self.sent += 1;
            let request = Box::new(ChunkRequest {
                session,
                sequence: Sequence(self.sent),
                floor: Sequence(self.sent),
                map_min: map.version,
                term: Term(0),
                snapshot: SnapshotNumber(0),
                group,
                epoch: view.epoch,
                tracking: Tracking::Untracked,
                ends: false,
                repeated: false,
                op,
            });
            // The host's own client has no such call, and ignores the answer.
            let body = Body::Chunk { call: u64::MAX - self.sent, request, payload, patience: Duration::from_secs(8) };
            sim.send(sim.clients[MODIFIED].actor, sim.nodes[view.primary.node.0 as usize - 1].actor, body);
            sim.advance(STEP)?;
        }
        Ok(())
    }

    fn write(&mut self, sim: &mut Sim, chunks: Range<u64>) -> Result<(), String> {
        let payload = Bytes::from(vec![7; CHUNK_BYTES as usize]);
        self.send(sim, chunks, |chunk| {
            (ChunkOp::Write { chunk, offset: 0, sums: piece_sums(0, &payload) }, payload.clone())
        })
    }

    /// Removes all that it has written, as a purge would.
    fn purge(&mut self, sim: &mut Sim) -> Result<(), String> {
        let groups = u64::from(sim.setup.groups);
        self.send(sim, 0..groups, |ChunkKey { volume, inode, generation, .. }| {
            (ChunkOp::Delete { volume, inode, generation, from: ChunkIndex(0) }, Bytes::new())
        })
    }
}

/// Mounts both hosts, and gives the honest one a file.
fn prepare(sim: &mut Sim) -> Result<(HandleId, InodeId), String> {
    sim.hire_operator();
    // The servers read their limits when they start.
    sim.setup.metadata_limits.ceiling_slack_bytes = SLACK_BYTES;
    for at in 0..sim.servers.len() {
        sim.crash_for(sim.servers[at].actor, Loss::Process, STEP);
        sim.advance(Duration::from_secs(3))?;
    }
    [HONEST, MODIFIED].into_iter().try_for_each(|host| mount(sim, host))?;
    create_open(sim, "f")
}

fn set_limit(sim: &mut Sim) -> Result<(), String> {
    let limits = Limits { bytes: Some(LIMIT_BYTES), ..Limits::default() };
    sim.ask_now(ShardId::CLUSTER, Request::LimitVolume { name: VOLUME.into(), limits }).map(drop)
}

/// The bytes on the nodes' disks, for each of three replicas.
fn stored(sim: &Sim) -> u64 {
    let stores = sim.nodes.iter().filter_map(|node| node.process.as_ref()?.store.space().ok());
    stores.map(|space| space.stored).sum::<u64>() / 3
}

fn findings(sim: &mut Sim) -> Result<Option<Health>, String> {
    match sim.ask_now(ShardId::CLUSTER, Request::StatusV2)? {
        Response::StatusV2(status) => status.extensions.get().map_err(|error| error.to_string()),
        other => Err(format!("no status: {other:?}")),
    }
}

/// Starts a write and a sync of the honest host, and returns their records.
fn write_honestly(sim: &mut Sim, file: (HandleId, InodeId)) -> Range<usize> {
    let first = sim.record.calls.len();
    sim.write_at_once(HONEST, file, 0..1);
    first..first + 2
}

/// The modified host writes a dozen times the limit, and goes on under a new leader. Its data is then purged.
///
/// # Errors
/// [`Failure`]: it has stored too much or too little, the honest write has failed, or another check has.
pub fn run_overfull(seed: u64) -> Result<Outcome, Failure> {
    run_told(seed, OVER_BY, |sim| {
        let file = prepare(sim)?;
        set_limit(sim)?;
        let mut intruder = Intruder::default();
        // The first audit finds the volume within its limit.
        intruder.write(sim, 0..2)?;
        sim.advance(Duration::from_secs(3))?;
        intruder.write(sim, 2..200)?;
        let stopped_at = stored(sim);
        if !(CEILING_BYTES..CEILING_BYTES + OVERSHOOT_BYTES).contains(&stopped_at) {
            return Err(format!("the volume stores {stopped_at} bytes, and its ceiling is {CEILING_BYTES}"));
        }
        let status = format!("{:?}", findings(sim)?);
        if !status.contains("volume_overfull") {
            return Err(format!("the status does not say why writes wait: {status}"));
        }
        let leader = sim.leader_of(0).ok_or("shard 0 has no leader")?;
        sim.crash_for(sim.servers[leader].actor, Loss::Process, Duration::from_secs(1));
        sim.advance(Duration::from_secs(3))?;
        let calls = write_honestly(sim, file);
        intruder.write(sim, 200..280)?;
        if stored(sim) != stopped_at {
            return Err(format!("a new leader let the volume grow from {stopped_at} to {} bytes", stored(sim)));
        }
        intruder.purge(sim)?;
        sim.answers(calls, Duration::from_secs(8)).map(drop)
    })
}

/// A volume holds several times the ceiling of a limit that it then gets, and keeps overwriting its data.
///
/// # Errors
/// [`Failure`]: a write has had to wait, or another check has failed.
pub fn run_lowered_limit(seed: u64) -> Result<Outcome, Failure> {
    run_told(seed, OVER_BY, |sim| {
        let file = prepare(sim)?;
        let mut writer = Intruder::default();
        let chunks = 3 * CEILING_BYTES / CHUNK_BYTES;
        writer.write(sim, 0..chunks)?;
        set_limit(sim)?;
        for _ in 0..2 {
            writer.write(sim, 0..chunks)?;
            let calls = write_honestly(sim, file);
            sim.answers(calls, Duration::from_secs(1))?;
        }
        writer.purge(sim)
    })
}
