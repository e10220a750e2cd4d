//! Event counters of a run, which reveal what the seeds leave untested.

use crate::life::catalogue::Issued;
use holdfast_metadata_core::Counters;
use std::fmt;

/// An event of [`Totals::coverage`] that some kinds of run exclude.
pub const DISKS_RESTORED: &str = "storage disks restored from a copy or emptied";

/// Counters of the simulator.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// Faults injected.
    pub faults: u64,
    /// Ambushes that fired.
    pub ambushes: u64,
    /// Requests that arrived after their connection had broken.
    pub stragglers: u64,
    /// New leaders that were kept from committing their first entry.
    pub leaders_stalled: u64,
    /// Torn records found at startup.
    pub torn: u64,
    /// Cluster maps that storage nodes accepted.
    pub maps: u64,
    /// Volume leases recalled.
    pub recalls: u64,
    /// Read leases that clients released for lack of cache space.
    pub given_back: u64,
    /// Calls served from the client cache on a shared volume.
    pub served: u64,
    /// Calls served from the kernel cache on a shared volume.
    pub believed: u64,
    /// File reads served from the client cache on a shared volume.
    pub read: u64,
    /// Asynchronous directory operations committed.
    pub early: u64,
    /// Asynchronous directory operations lost with their session.
    pub early_lost: u64,
    /// Batches that commit the sizes of several files.
    pub size_batches: u64,
    /// Files whose content was staged before their create or truncation.
    pub staged: u64,
    /// Attempts to write several ranges in one request.
    pub patches: u64,
    /// Reads that a disk cache has answered.
    pub cache_hits: u64,
    /// Reads that have found their cached bytes damaged.
    pub cache_damage: u64,
    /// Closes that carried a size commit.
    pub sized_closes: u64,
    /// Turns that were granted in directories.
    pub directory_turns: u64,
    /// Turns that were granted at the ends of files.
    pub append_turns: u64,
    pub mounts: u64,
    /// Mounts refused because they or another mount were exclusive.
    pub mounts_refused: u64,
    /// Client crashes.
    pub clients_died: u64,
    /// Workers killed and replaced.
    pub cores_killed: u64,
    /// Workers killed during recovery.
    pub cores_killed_young: u64,
    /// Mounts that resumed under a new session.
    pub resumes: u64,
    /// Replays of buffered changes that the leader has granted.
    pub replays: u64,
    /// Critical sections that were checked.
    pub sections: u64,
    /// Successors that have replaced a silent host.
    pub successions: u64,
    /// Trees that were checked after a crash or pause, and lacked some of their host's calls.
    pub trees_behind: u64,
    /// Unflushed bytes of fenced sessions.
    pub lost_bytes: u64,
    /// Calls answered.
    pub calls: u64,
    /// Entries committed in shard 1.
    pub entries: u64,
    /// Reads of the namespace compared with the model.
    pub queries: u64,
    /// Locks granted.
    pub locks: u64,
    /// Lock waits that ended because the lock became free.
    pub lock_waits: u64,
    /// Lock waits refused as deadlocks.
    pub lock_circles: u64,
    /// Opens refused because the file was open on another host.
    pub opens_refused: u64,
    /// Open waits that ended because no other host had the file open any more.
    pub open_waits: u64,
    /// Programs started.
    pub programs: u64,
    /// Calls that failed because of a program on another host.
    pub text_busy: u64,
    /// Slot values read and checked.
    pub values: u64,
    /// Records appended to logs.
    pub appends: u64,
    /// Sessions that an administrator has fenced.
    pub fenced_by_hand: u64,
    /// Cache reads by partitioned clients of inodes that another client had changed. Zero if no client relies on an
    /// outdated lease.
    pub looks: u64,
    /// Writes that raced with a copy of their chunk.
    pub copies_met: u64,
    /// Node removals requested.
    pub removals_asked: u64,
    /// Chunks deleted from nodes that had left their group.
    pub discarded: u64,
    /// Storage nodes that started with an older copy of their disk, or with an empty one.
    pub disks_restored: u64,
    /// Blocks damaged.
    pub damaged: u64,
    /// Blocks repaired from another member.
    pub repairs: u64,
    /// Completed group scrubs, as reported to members.
    pub scrubs: u64,
    /// Runs in which every in-sync copy of a block was lost.
    pub lost_to_damage: u64,
    /// Runs in which an administrator had to restart a group.
    pub consents: u64,
    /// Snapshots of the volume taken.
    pub snapshots_taken: u64,
    /// Snapshots that the service gave up.
    pub snapshots_failed: u64,
    /// Faults during a pause for a snapshot.
    pub pauses_struck: u64,
    /// Snapshots and clones compared with their known contents.
    pub members_reread: u64,
    /// Visits that changed a clone.
    pub clones_changed: u64,
    /// Volumes rolled back.
    pub rollbacks: u64,
    /// Snapshots and volumes deleted.
    pub members_deleted: u64,
    /// Pieces of files that browsers have read while their snapshots were being deleted.
    pub pieces_browsed: u64,
    /// Browsers that have read until the cluster ended them.
    pub browsers_ended: u64,
    /// Counters of the storage cores, summed over all nodes and restarts.
    pub storage: holdfast_storage_core::Counters,
    /// Virtual seconds.
    pub seconds: u64,
}

/// Counters of the metadata cores, summed over all servers and restarts, with those of the simulator.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// Counters of the simulator.
    pub stats: Stats,
    /// The administrative requests of lives.
    pub issued: Issued,
    /// Seeds run.
    pub seeds: u64,
    /// Elections won.
    pub elections: u64,
    /// Leaderships lost with a proposal in flight.
    pub lost_in_flight: u64,
    /// Mutations answered from the reply cache.
    pub repeated: u64,
    /// Snapshots installed.
    pub snapshots: u64,
    /// Views changed.
    pub views: u64,
    /// Log suffixes truncated.
    pub suffixes: u64,
    /// Log prefixes compacted.
    pub logs_cut: u64,
    /// Reads by ReadIndex.
    pub reads: u64,
    /// Sessions fenced.
    pub fences: u64,
    /// Purges and trims sent to storage nodes.
    pub chunk_requests: u64,
    /// Files found longer than the last size commit of their ended session.
    pub lengths_found: u64,
    /// Group homes moved.
    pub rehomed: u64,
    /// Disks found slower than their peers.
    pub slow: u64,
    /// Slow disks removed from their views.
    pub slow_out: u64,
    /// Replies that granted a read lease.
    pub leased: u64,
    /// Replies whose read lease also covered file data.
    pub leased_bytes: u64,
    /// Changes that waited for a recall of read leases.
    pub called_back: u64,
    /// Leases that expired.
    pub lapsed: u64,
    /// Delegations granted.
    pub delegated: u64,
    /// Delegations recalled.
    pub delegated_recalled: u64,
}

impl Totals {
    pub(super) fn add_server(&mut self, counters: &Counters) {
        self.elections += counters.elections_won;
        self.lost_in_flight += counters.leaderships_lost_in_flight;
        self.repeated += counters.answers_repeated;
        self.snapshots += counters.snapshots_installed;
        self.views += counters.view_changes;
        self.suffixes += counters.suffixes_cut;
        self.logs_cut += counters.logs_cut;
        self.reads += counters.reads;
        self.fences += counters.fences;
        self.chunk_requests += counters.chunk_requests;
        self.lengths_found += counters.lengths_found;
        self.rehomed += counters.rehomed;
        self.slow += counters.disks_slow;
        self.slow_out += counters.disks_slow_out;
        self.leased += counters.leased;
        self.leased_bytes += counters.leased_bytes;
        self.called_back += counters.recalls;
        self.lapsed += counters.leases_lapsed;
        self.delegated += counters.delegations;
        self.delegated_recalled += counters.delegations_recalled;
    }

    /// Adds another run's counters.
    pub fn add(&mut self, other: &Self) {
        self.issued.add(&other.issued);
        let (mine, theirs) = (&mut self.stats, &other.stats);
        mine.storage += theirs.storage;
        for (mine, theirs) in [
            (&mut mine.faults, theirs.faults),
            (&mut mine.ambushes, theirs.ambushes),
            (&mut mine.stragglers, theirs.stragglers),
            (&mut mine.leaders_stalled, theirs.leaders_stalled),
            (&mut mine.torn, theirs.torn),
            (&mut mine.maps, theirs.maps),
            (&mut mine.recalls, theirs.recalls),
            (&mut mine.given_back, theirs.given_back),
            (&mut mine.early, theirs.early),
            (&mut mine.early_lost, theirs.early_lost),
            (&mut mine.size_batches, theirs.size_batches),
            (&mut mine.staged, theirs.staged),
            (&mut mine.patches, theirs.patches),
            (&mut mine.cache_hits, theirs.cache_hits),
            (&mut mine.cache_damage, theirs.cache_damage),
            (&mut mine.sized_closes, theirs.sized_closes),
            (&mut mine.directory_turns, theirs.directory_turns),
            (&mut mine.append_turns, theirs.append_turns),
            (&mut mine.mounts, theirs.mounts),
            (&mut mine.mounts_refused, theirs.mounts_refused),
            (&mut mine.clients_died, theirs.clients_died),
            (&mut mine.cores_killed, theirs.cores_killed),
            (&mut mine.cores_killed_young, theirs.cores_killed_young),
            (&mut mine.resumes, theirs.resumes),
            (&mut mine.replays, theirs.replays),
            (&mut mine.sections, theirs.sections),
            (&mut mine.successions, theirs.successions),
            (&mut mine.trees_behind, theirs.trees_behind),
            (&mut mine.lost_bytes, theirs.lost_bytes),
            (&mut mine.calls, theirs.calls),
            (&mut mine.entries, theirs.entries),
            (&mut mine.queries, theirs.queries),
            (&mut mine.locks, theirs.locks),
            (&mut mine.lock_waits, theirs.lock_waits),
            (&mut mine.lock_circles, theirs.lock_circles),
            (&mut mine.opens_refused, theirs.opens_refused),
            (&mut mine.open_waits, theirs.open_waits),
            (&mut mine.programs, theirs.programs),
            (&mut mine.text_busy, theirs.text_busy),
            (&mut mine.values, theirs.values),
            (&mut mine.appends, theirs.appends),
            (&mut mine.fenced_by_hand, theirs.fenced_by_hand),
            (&mut mine.looks, theirs.looks),
            (&mut mine.copies_met, theirs.copies_met),
            (&mut mine.removals_asked, theirs.removals_asked),
            (&mut mine.discarded, theirs.discarded),
            (&mut mine.disks_restored, theirs.disks_restored),
            (&mut mine.damaged, theirs.damaged),
            (&mut mine.repairs, theirs.repairs),
            (&mut mine.scrubs, theirs.scrubs),
            (&mut mine.lost_to_damage, theirs.lost_to_damage),
            (&mut mine.consents, theirs.consents),
            (&mut mine.seconds, theirs.seconds),
            (&mut self.seeds, other.seeds),
            (&mut self.elections, other.elections),
            (&mut self.lost_in_flight, other.lost_in_flight),
            (&mut self.repeated, other.repeated),
            (&mut self.snapshots, other.snapshots),
            (&mut self.views, other.views),
            (&mut self.suffixes, other.suffixes),
            (&mut self.logs_cut, other.logs_cut),
            (&mut self.reads, other.reads),
            (&mut self.fences, other.fences),
            (&mut self.chunk_requests, other.chunk_requests),
            (&mut self.lengths_found, other.lengths_found),
            (&mut self.rehomed, other.rehomed),
            (&mut self.slow, other.slow),
            (&mut self.slow_out, other.slow_out),
            (&mut self.leased, other.leased),
            (&mut self.leased_bytes, other.leased_bytes),
            (&mut self.called_back, other.called_back),
            (&mut self.lapsed, other.lapsed),
            (&mut self.delegated, other.delegated),
            (&mut self.delegated_recalled, other.delegated_recalled),
            (&mut mine.served, theirs.served),
            (&mut mine.believed, theirs.believed),
            (&mut mine.read, theirs.read),
            (&mut mine.snapshots_taken, theirs.snapshots_taken),
            (&mut mine.snapshots_failed, theirs.snapshots_failed),
            (&mut mine.pauses_struck, theirs.pauses_struck),
            (&mut mine.members_reread, theirs.members_reread),
            (&mut mine.clones_changed, theirs.clones_changed),
            (&mut mine.rollbacks, theirs.rollbacks),
            (&mut mine.members_deleted, theirs.members_deleted),
            (&mut mine.pieces_browsed, theirs.pieces_browsed),
            (&mut mine.browsers_ended, theirs.browsers_ended),
        ] {
            *mine += theirs;
        }
    }

    /// The events that seeds with pauses must produce.
    pub fn pause_coverage(&self) -> [(&'static str, u64); 3] {
        [
            ("mounts resumed", self.stats.resumes),
            ("replays granted", self.stats.replays),
            ("critical sections checked", self.stats.sections),
        ]
    }

    /// The events that seeds with successors must produce, beside resumes.
    pub fn succession_coverage(&self) -> [(&'static str, u64); 1] {
        [("silent hosts replaced", self.stats.successions)]
    }

    /// The events that seeds with crashes must produce.
    pub fn crash_coverage(&self) -> [(&'static str, u64); 1] {
        [("trees checked that lacked buffered changes", self.stats.trees_behind)]
    }

    /// The events that rushes must produce.
    pub fn rush_coverage(&self) -> [(&'static str, u64); 2] {
        [("turns in directories", self.stats.directory_turns), ("turns at the ends of files", self.stats.append_turns)]
    }

    /// The events that a large set of seeds must produce, each with its description and count.
    pub fn coverage(&self) -> [(&'static str, u64); 62] {
        let storage = &self.stats.storage;
        [
            ("elections", self.elections),
            ("leader changes with a proposal in flight", self.lost_in_flight),
            ("retries answered from the reply cache", self.repeated),
            ("torn records found", self.stats.torn),
            ("Raft snapshots installed", self.snapshots),
            ("view changes", self.views),
            ("log suffixes truncated", self.suffixes),
            ("reads by ReadIndex", self.reads),
            ("log prefixes compacted", self.logs_cut),
            ("sessions fenced", self.fences),
            ("volume leases recalled", self.stats.recalls),
            ("read leases granted", self.leased),
            ("read leases that covered file data", self.leased_bytes),
            ("client cache hits on a shared volume", self.stats.served),
            ("kernel cache hits on a shared volume", self.stats.believed),
            ("cached file reads on a shared volume", self.stats.read),
            ("changes that waited for a recall", self.called_back),
            ("leases expired", self.lapsed),
            ("leases released", self.stats.given_back),
            ("files delegated", self.delegated),
            ("delegations recalled", self.delegated_recalled),
            ("asynchronous directory operations committed", self.stats.early),
            ("asynchronous directory operations lost with their session", self.stats.early_lost),
            ("client crashes", self.stats.clients_died),
            ("workers killed and replaced", self.stats.cores_killed),
            ("workers killed during recovery", self.stats.cores_killed_young),
            ("purges and trims", self.chunk_requests),
            ("files longer than their last size commit", self.lengths_found),
            ("queries compared with the model", self.stats.queries),
            ("locks held", self.stats.locks),
            ("locks waited for", self.stats.lock_waits),
            ("lock waits refused as deadlocks", self.stats.lock_circles),
            ("opens refused", self.stats.opens_refused),
            ("opens that waited for a fence or a close", self.stats.open_waits),
            ("programs started", self.stats.programs),
            ("calls refused because of a program", self.stats.text_busy),
            ("slots read and checked", self.stats.values),
            ("records appended to logs", self.stats.appends),
            ("sessions fenced by an administrator", self.stats.fenced_by_hand),
            ("writes that raced with a copy of their chunk", self.stats.copies_met),
            ("mounts", self.stats.mounts),
            ("mounts refused because one was exclusive", self.stats.mounts_refused),
            ("ambushes", self.stats.ambushes),
            ("requests that arrived after their connection broke", self.stats.stragglers),
            ("new leaders stalled before their first commit", self.stats.leaders_stalled),
            ("group homes moved", self.rehomed),
            ("disks found slow", self.slow),
            ("slow disks removed from their views", self.slow_out),
            ("chunks deleted from former members", self.stats.discarded),
            ("node removals requested", self.stats.removals_asked),
            (DISKS_RESTORED, self.stats.disks_restored),
            ("blocks damaged", self.stats.damaged),
            ("repairs of damaged blocks", self.stats.repairs),
            ("scrubs of groups", self.stats.scrubs),
            ("reconciliations", storage.reconciliations),
            ("copies that reconciliations sent to in-sync members", storage.reconciled_copies),
            ("resyncs interrupted", storage.resyncs_interrupted),
            ("changes numbered while a promotion was pending", storage.changes_while_promoting),
            ("deletions that a member had missed", storage.deletions_caught_up),
            ("messages of another epoch or incarnation refused", storage.strange_messages),
            ("reads served by a member other than the primary", storage.member_reads),
            ("reads that a write overtook at such a member", storage.member_reads_overtaken),
        ]
    }

    /// The same for the seeds that take snapshots.
    pub fn snapshot_coverage(&self) -> [(&'static str, u64); 7] {
        [
            ("snapshots of the volume taken", self.stats.snapshots_taken),
            ("snapshots that the service gave up", self.stats.snapshots_failed),
            ("faults during a pause for a snapshot", self.stats.pauses_struck),
            ("snapshots and clones compared with their known contents", self.stats.members_reread),
            ("visits that changed a clone", self.stats.clones_changed),
            ("volumes rolled back", self.stats.rollbacks),
            ("snapshots and volumes deleted", self.stats.members_deleted),
        ]
    }

    /// The events that never happened. Also reports if more than one run in a hundred lost a block, or needed
    /// an administrator.
    pub fn missing(&self) -> Vec<&'static str> {
        let rare = [
            (self.stats.lost_to_damage, "99% of runs ending without a lost block"),
            (self.stats.consents, "99% of runs recovering without an administrator"),
        ];
        let frequent = rare.into_iter().filter(|(count, _)| count * 100 > self.seeds.max(100)).map(|(_, name)| name);
        let never = self.coverage().into_iter().filter(|(_, count)| *count == 0).map(|(name, _)| name);
        never.chain(frequent).collect()
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seeds = self.seeds.max(1);
        writeln!(
            f,
            "{} seeds; per seed {} calls, {} faults, {} entries, {} virtual seconds",
            self.seeds,
            self.stats.calls / seeds,
            self.stats.faults / seeds,
            self.stats.entries / seeds,
            self.stats.seconds / seeds
        )?;
        self.coverage()
            .into_iter()
            .chain(self.snapshot_coverage())
            .chain([("pieces that browsers read", self.stats.pieces_browsed)])
            .chain([("browsers that the cluster ended", self.stats.browsers_ended)])
            .chain([("reads that a disk cache answered", self.stats.cache_hits)])
            .chain([("reads that found their cached bytes damaged", self.stats.cache_damage)])
            .chain(self.rush_coverage())
            .chain(self.pause_coverage())
            .chain(self.succession_coverage())
            .chain(self.crash_coverage())
            .chain(self.issued.counts().filter(|(_, count)| *count > 0))
            .try_for_each(|(name, count)| writeln!(f, "{count:>12}  {name}"))?;
        writeln!(f, "{:>12}  runs in which an administrator restarted a group", self.stats.consents)?;
        writeln!(f, "{:>12}  runs with a lost block", self.stats.lost_to_damage)
    }
}
