//! What a run came to, so that nothing stays untested without anybody's noticing.

use holdfast_metadata_core::Counters;
use std::fmt;

/// Of the harness.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// Faults begun.
    pub faults: u64,
    /// Faults that waited for their moment, and found it.
    pub ambushes: u64,
    /// Openings that found a torn record.
    pub torn: u64,
    /// Maps that storage nodes took.
    pub maps: u64,
    /// Sessions told to stop caching.
    pub recalls: u64,
    /// Leases that clients had no room for.
    pub given_back: u64,
    /// Calls answered from memory while other sessions had the volume.
    pub served: u64,
    /// Calls that the kernel answered itself, beside other sessions.
    pub believed: u64,
    /// Reads of files that were, too.
    pub read: u64,
    /// Changes that the service has made after they were answered.
    pub early: u64,
    /// Such changes that were lost with their session.
    pub early_lost: u64,
    /// Mounts.
    pub mounts: u64,
    /// Those refused because they, or others, were exclusive.
    pub mounts_refused: u64,
    /// Clients that died.
    pub clients_died: u64,
    /// Cores whose process was killed and in whose place others went on.
    pub cores_killed: u64,
    /// Of these, those that were just going on for another one.
    pub cores_killed_young: u64,
    /// Bytes that sessions which were fenced had not flushed.
    pub lost_bytes: u64,
    /// Calls answered.
    pub calls: u64,
    /// Entries committed in shard 1.
    pub entries: u64,
    /// Reads of the namespace compared with the model.
    pub queries: u64,
    /// Locks that callers were told they hold.
    pub locks: u64,
    /// Waits for a lock that ended because it was free.
    pub lock_waits: u64,
    /// Waits for a lock that would have closed a circle.
    pub lock_circles: u64,
    /// Files that were not opened, since they were open elsewhere.
    pub opens_refused: u64,
    /// Waits for a file that ended because it was not open elsewhere any more.
    pub open_waits: u64,
    /// Values of slots read and judged.
    pub values: u64,
    /// Records appended to logs.
    pub appends: u64,
    /// Sessions that an administrator has fenced.
    pub fenced_by_hand: u64,
    /// Looks of clients at what they kept of what others had changed without their hearing of it: none, if nobody goes by what is over.
    pub looks: u64,
    /// Writes to a chunk of which a copy was just being taken.
    pub copies_met: u64,
    /// Nodes that were to go for good.
    pub removals_asked: u64,
    /// Chunks removed from nodes that their groups had left.
    pub discarded: u64,
    /// Storage nodes that started with an older copy of their disk, or with an empty one.
    pub disks_restored: u64,
    /// Blocks damaged.
    pub damaged: u64,
    /// Blocks put right with another member's bytes.
    pub repairs: u64,
    /// Scrubs of groups ended, as members were told.
    pub scrubs: u64,
    /// Runs that ended because a block was lost with everybody who had it.
    pub lost_to_damage: u64,
    /// Of the storage cores, all lives of all nodes.
    pub storage: holdfast_storage_core::Counters,
    /// Virtual seconds.
    pub seconds: u64,
}

/// Of the metadata cores, all lives of all servers.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// Harness.
    pub stats: Stats,
    /// Seeds.
    pub seeds: u64,
    /// Elections won.
    pub elections: u64,
    /// Leaderships lost with a proposal in flight.
    pub lost_in_flight: u64,
    /// Mutations answered from the table of answers.
    pub repeated: u64,
    /// Snapshots installed.
    pub snapshots: u64,
    /// Views changed.
    pub views: u64,
    /// Log suffixes cut.
    pub suffixes: u64,
    /// Logs cut from below.
    pub logs_cut: u64,
    /// Reads by ReadIndex.
    pub reads: u64,
    /// Sessions fenced.
    pub fences: u64,
    /// Purges and trims sent to storage nodes.
    pub chunk_requests: u64,
    /// Files found longer than their host had said before it ended.
    pub lengths_found: u64,
    /// Homes of groups moved.
    pub rehomed: u64,
    /// Disks found slower than their peers, and times one was taken out of its views.
    pub slow: u64,
    /// See `slow`.
    pub slow_out: u64,
    /// Answers that sessions beside others might keep.
    pub leased: u64,
    /// The same of the bytes of files.
    pub leased_bytes: u64,
    /// Changes that waited until others had forgotten what they kept.
    pub called_back: u64,
    /// Leases that ran out.
    pub lapsed: u64,
    /// Files that a session had to itself beside others.
    pub delegated: u64,
    /// Those of them that others asked for.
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

    /// Adds another run's.
    pub fn add(&mut self, other: &Self) {
        let (mine, theirs) = (&mut self.stats, &other.stats);
        mine.storage += theirs.storage;
        for (mine, theirs) in [
            (&mut mine.faults, theirs.faults),
            (&mut mine.ambushes, theirs.ambushes),
            (&mut mine.torn, theirs.torn),
            (&mut mine.maps, theirs.maps),
            (&mut mine.recalls, theirs.recalls),
            (&mut mine.given_back, theirs.given_back),
            (&mut mine.early, theirs.early),
            (&mut mine.early_lost, theirs.early_lost),
            (&mut mine.mounts, theirs.mounts),
            (&mut mine.mounts_refused, theirs.mounts_refused),
            (&mut mine.clients_died, theirs.clients_died),
            (&mut mine.cores_killed, theirs.cores_killed),
            (&mut mine.cores_killed_young, theirs.cores_killed_young),
            (&mut mine.lost_bytes, theirs.lost_bytes),
            (&mut mine.calls, theirs.calls),
            (&mut mine.entries, theirs.entries),
            (&mut mine.queries, theirs.queries),
            (&mut mine.locks, theirs.locks),
            (&mut mine.lock_waits, theirs.lock_waits),
            (&mut mine.lock_circles, theirs.lock_circles),
            (&mut mine.opens_refused, theirs.opens_refused),
            (&mut mine.open_waits, theirs.open_waits),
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
        ] {
            *mine += theirs;
        }
    }

    /// What must have happened in enough seeds, and whether it did. In words for people.
    pub fn coverage(&self) -> [(&'static str, u64); 56] {
        let storage = &self.stats.storage;
        [
            ("elections", self.elections),
            ("leader changes with a proposal in flight", self.lost_in_flight),
            ("retries answered from the table", self.repeated),
            ("torn records found", self.stats.torn),
            ("snapshots installed", self.snapshots),
            ("view changes", self.views),
            ("log suffixes cut", self.suffixes),
            ("reads by ReadIndex", self.reads),
            ("logs cut from below", self.logs_cut),
            ("sessions fenced", self.fences),
            ("caching recalled", self.stats.recalls),
            ("answers that were leased", self.leased),
            ("answers that were leased with a file's bytes", self.leased_bytes),
            ("answers from memory beside other sessions", self.stats.served),
            ("answers of the kernel beside other sessions", self.stats.believed),
            ("files read from memory beside other sessions", self.stats.read),
            ("changes that were preceded by a recall", self.called_back),
            ("leases that ran out", self.lapsed),
            ("leases given back", self.stats.given_back),
            ("files delegated", self.delegated),
            ("delegated files that others asked for", self.delegated_recalled),
            ("changes made after they were answered", self.stats.early),
            ("such changes lost with their session", self.stats.early_lost),
            ("clients died", self.stats.clients_died),
            ("clients killed that others went on for", self.stats.cores_killed),
            ("clients killed while they went on for others", self.stats.cores_killed_young),
            ("purges and trims", self.chunk_requests),
            ("files longer than their host had said", self.lengths_found),
            ("queries compared with the model", self.stats.queries),
            ("locks held", self.stats.locks),
            ("locks waited for", self.stats.lock_waits),
            ("circles of waiting owners refused", self.stats.lock_circles),
            ("opens refused", self.stats.opens_refused),
            ("opens that waited for a fence or a close", self.stats.open_waits),
            ("slots read and judged", self.stats.values),
            ("records appended to logs", self.stats.appends),
            ("sessions fenced by hand", self.stats.fenced_by_hand),
            ("writes that met a copy of their chunk", self.stats.copies_met),
            ("mounts", self.stats.mounts),
            ("mounts refused because one was exclusive", self.stats.mounts_refused),
            ("ambushes", self.stats.ambushes),
            ("homes of groups moved", self.rehomed),
            ("disks found slow", self.slow),
            ("slow disks taken out of their views", self.slow_out),
            ("chunks removed where their group had left", self.stats.discarded),
            ("nodes to go for good", self.stats.removals_asked),
            ("storage disks restored from a copy or emptied", self.stats.disks_restored),
            ("blocks damaged", self.stats.damaged),
            ("repairs of damaged blocks", self.stats.repairs),
            ("scrubs of groups", self.stats.scrubs),
            ("reconciliations", storage.reconciliations),
            ("copies that reconciliations sent to members in sync", storage.reconciled_copies),
            ("resyncs interrupted", storage.resyncs_interrupted),
            ("changes numbered while a promotion was asked for", storage.changes_while_promoting),
            ("deletions that a member had missed", storage.deletions_caught_up),
            ("messages of another epoch or life refused", storage.strange_messages),
        ]
    }

    /// What never happened, and what happened too often: one run of a hundred may end for a lost block.
    pub fn missing(&self) -> Vec<&'static str> {
        let rare = self.stats.lost_to_damage * 100 > self.seeds.max(100);
        let never = self.coverage().into_iter().filter(|(_, count)| *count == 0).map(|(name, _)| name);
        never.chain(rare.then_some("runs that do not end for a lost block")).collect()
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
        self.coverage().into_iter().try_for_each(|(name, count)| writeln!(f, "{count:>12}  {name}"))?;
        writeln!(f, "{:>12}  runs ended for a block that was lost for good", self.stats.lost_to_damage)
    }
}
