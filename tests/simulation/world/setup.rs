//! The parameters that a seed selects: the kind of faults, the limits and the client workload.

use crate::faults::Mix;
use crate::focus::Focus;
use holdfast_metadata_core::api as metadata;
use holdfast_storage_core::api as storage;
use holdfast_types::prng::Prng;
use holdfast_types::{InjectedBug, ShardId};
use std::time::Duration;

/// The kind of faults that dominates a run. The seed selects it, so that every flavour gets a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flavour {
    /// Some faults of every kind.
    Mixed,
    /// Metadata leaders are isolated, paused and partitioned in turn.
    Leaders,
    /// A server loses power right after it votes or follows a leader.
    Votes,
    /// Storage nodes crash and restart in quick succession.
    Members,
    /// Storage nodes lose power within a heartbeat.
    Reboots,
    /// The whole cluster loses power repeatedly.
    PowerCuts,
    /// Replies are lost, but requests arrive.
    LostAnswers,
    /// Storage primaries are paused, or partitioned from the metadata servers or from their peers.
    Zombies,
    /// Storage nodes join, drain, stay down until they are marked out, or are removed.
    Rebuild,
    /// Disks and nodes are slow for long enough to be detected, while others fail.
    Slow,
}

impl Flavour {
    const ALL: [Self; 10] = [
        Self::Mixed,
        Self::Leaders,
        Self::Votes,
        Self::Members,
        Self::Reboots,
        Self::PowerCuts,
        Self::LostAnswers,
        Self::Zombies,
        Self::Rebuild,
        Self::Slow,
    ];
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(super) struct Setup {
    pub(super) flavour: Flavour,
    pub(super) bug: Option<InjectedBug>,
    /// Clients start no new call after this many.
    pub(super) calls: u32,
    /// Length of the hostile phase.
    pub(super) hostile: Duration,
    /// With fewer groups, each sees more changes and more concurrent ones.
    pub(super) groups: u32,
    /// The volume that the pool is formed with. If it is not the clients' volume, the scenario creates theirs.
    pub(super) first_volume: &'static str,
    /// The shards of volumes. All but the first are switched off until the operator adds them.
    pub(super) shards: u32,
    /// The shard of the clients' volume.
    pub(super) main_shard: ShardId,
    /// Number of storage nodes. If there are five, one joins later.
    pub(super) nodes: u64,
    /// Three further nodes form a second pool, and disks change their pools.
    pub(super) pools: bool,
    /// A node that is down for longer is marked out.
    pub(super) out_after: Duration,
    /// One node's disk suffers bit rot. In other runs in-sync replicas never differ at rest, so any scrub finding is a
    /// failure.
    pub(super) rots: bool,
    /// One node restarts from older copies of its disk.
    pub(super) restores: bool,
    /// Storage nodes have up to three slices, and another number after each restart.
    pub(super) sliced: bool,
    /// Shard 0 records the metadata servers, so that they can be replaced.
    pub(super) records_servers: bool,
    /// Clients also extend files with `fallocate`.
    pub(super) extends: bool,
    /// Clients also run files as programs, and use them as shared memory.
    pub(super) runs_programs: bool,
    /// Mounts use the files that they have open for writing only under a lease, as FUSE mounts do.
    pub(super) hands_over_files: bool,
    /// Most of their reads and writes are direct.
    pub(super) uses_direct_io: bool,
    /// Hosts have disk caches, unless the run is directed.
    pub(super) has_caches: bool,
    /// Clients write until the volume's size limit refuses them.
    pub(super) fills_volume: bool,
    pub(super) metadata_limits: metadata::Limits,
    pub(super) storage_limits: storage::Limits,
    /// Clients active from the start: three, or one that holds the volume lease for a long time.
    pub(super) clients: usize,
    /// The scenario controls all that happens to clients: no ambush, no newer instance generation, no exclusive mount.
    pub(super) directed: bool,
    /// Each client works in its own directories, and visits another's in one of this many calls. `None`: all share.
    pub(super) visit_one_in: Option<u64>,
    /// A replay begins a second after its resume.
    pub(super) delays_replays: bool,
    /// Workers are killed at random steps.
    pub(super) kills_workers: bool,
    /// Concurrent calls per client.
    pub(super) slots: usize,
    /// The client unmounts or crashes after one in this many calls.
    pub(super) leave_one_in: u64,
    /// Longest pause between two mounts of a client, in milliseconds.
    pub(super) away_ms_max: u64,
    /// Mean pause between two calls of a slot, in milliseconds.
    pub(super) think_ms: u64,
    /// All clients are busy on one log or directory now and then (`rush.rs`).
    pub(super) rushes: bool,
    /// The few kinds of call that the clients make, and their few targets. `None`: all.
    pub(super) focus: Option<Focus>,
    /// The few kinds of fault. `None`: those of the flavour, and every nemesis.
    pub(super) mix: Option<Mix>,
}

impl Setup {
    /// The setup of a random run. Three seeds in eleven divide their storage nodes, three extend files, three run
    /// programs, and six take turns at files. That period shares no factor with the others. The regression seeds in `main.rs` and the recorded seeds of injected bugs
    /// depend on this choice.
    pub(super) fn random(seed: u64, bug: Option<InjectedBug>) -> Self {
        let is_among = |residues: [u64; 3]| bug.is_none() && residues.contains(&(seed % 11));
        Self {
            sliced: is_among([2, 7, 9]),
            extends: is_among([1, 4, 7]),
            runs_programs: is_among([3, 6, 10]),
            hands_over_files: is_among([0, 4, 5]) || is_among([6, 8, 9]),
            uses_direct_io: is_among([4, 5, 8]) && !seed.is_multiple_of(3),
            ..Self::of(seed, bug)
        }
    }

    pub(super) fn of(seed: u64, bug: Option<InjectedBug>) -> Self {
        let mut prng = Prng::new(seed).fork(0x5e70);
        let flavour = Flavour::ALL[(seed % Flavour::ALL.len() as u64) as usize];
        let metadata_limits = metadata::Limits {
            persist_tables_after: prng.between(10, 200),
            persist_tables_after_bytes: 1 << 20,
            log_kept: prng.between(4, 60),
            log_kept_bytes: 1 << 20,
            snapshot_part_bytes: prng.between(500, 8000) as usize,
            snapshot_parts_in_flight: prng.between(1, 4) as u32,
            map_deltas: prng.between(2, 32) as usize,
            rows_per_command: 64,
            moves_per_node: prng.fork(7).between(1, 8) as u32,
            leases_per_session: prng.fork(9).between(4, 200) as usize,
            leases: prng.fork(10).between(20, 400) as usize,
            contended: Duration::from_millis(prng.fork(14).below(4) * 300),
            cooldown: Duration::from_millis(prng.fork(11).below(3) * 100),
            ..metadata::Limits::default()
        };
        let storage_limits = storage::Limits {
            window_ops: prng.between(4, 64) as usize,
            held_items: prng.between(4, 64) as usize,
            resyncs: prng.between(1, 8) as usize,
            copies: prng.between(1, 8) as usize,
            scrub_every: Duration::from_secs(prng.between(4, 20)),
            scrub_rate: 1 << 30,
            // Few enough that the small volumes here take several steps.
            deleted_chunks: 4,
            // Small enough that the requests here are cut.
            piece_bytes_min: 16 << 10,
            ..storage::Limits::default()
        };
        let (slots, hostile) = (prng.between(2, 5), prng.between(30, 50));
        // Over a tenth of the calls are lock calls, which never reach storage nodes.
        let calls = 2_500;
        let rebuilds = flavour == Flavour::Rebuild;
        let rots = (seed / Flavour::ALL.len() as u64).is_multiple_of(2);
        let crashes = matches!(flavour, Flavour::Mixed | Flavour::Members | Flavour::Reboots | Flavour::PowerCuts);
        Self {
            flavour,
            bug,
            calls,
            hostile: Duration::from_secs(hostile),
            groups: 1 << prng.fork(13).between(1, 3),
            first_volume: crate::VOLUME,
            shards: 1,
            main_shard: ShardId::VOLUMES,
            nodes: if rebuilds { 5 } else { 4 },
            out_after: Duration::from_secs(if rebuilds { prng.fork(8).between(2, 8) } else { 600 }),
            pools: false,
            rots,
            restores: crashes && !rots,
            sliced: false,
            records_servers: false,
            extends: false,
            runs_programs: false,
            hands_over_files: false,
            uses_direct_io: false,
            // The period shares no factor with the others, and the regression seeds in `main.rs` have other residues.
            has_caches: bug.is_none() && [12, 15, 16, 18, 19, 22].contains(&(seed % 23)),
            fills_volume: false,
            metadata_limits,
            storage_limits,
            clients: if prng.fork(12).chance(1, 5) { 1 } else { 3 },
            directed: false,
            visit_one_in: seed.is_multiple_of(3).then(|| prng.fork(15).between(8, 40)),
            delays_replays: false,
            kills_workers: true,
            slots: slots as usize,
            leave_one_in: prng.between(60, 300),
            away_ms_max: prng.between(100, 8_000),
            think_ms: hostile * 1000 * 3 * slots / u64::from(calls) / 2,
            rushes: false,
            focus: None,
            mix: None,
        }
    }
}
