//! The committed entries as the servers applied them: the ground truth for checking replies. Invariants:
//!
//! * No two servers apply different entries at one index.
//! * No two servers lead in one term.

use holdfast_metadata_core::LogEntry;
use holdfast_metadata_core::inspect::{VolumesEntry, volumes_entry};
use holdfast_sim::WorldTime;
use holdfast_types::{InodeId, InstanceGeneration, LogIndex, ServerId, SessionId, ShardId, Term, VolumeId};
use holdfast_wire::namespace::Mutation;
use std::collections::{BTreeMap, BTreeSet};

/// A committed entry.
#[derive(Clone, Debug)]
pub(super) struct Committed {
    pub(super) entry: LogEntry,
    /// When a server first applied it. No client can have seen its effect earlier.
    pub(super) at: WorldTime,
    /// When the leader of its term applied it, and so answered its request. A follower with a faster disk may be earlier.
    pub(super) answered_at: Option<WorldTime>,
}

/// The ground truth of one shard.
#[derive(Debug)]
pub(super) struct Truth {
    shard: ShardId,
    pub(super) entries: BTreeMap<u64, Committed>,
    leaders: BTreeMap<Term, ServerId>,
    /// Sessions whose fence has settled, with the time at which the first entry that says so was applied.
    fenced: BTreeMap<SessionId, WorldTime>,
    /// Ended sessions, with the time at which the end was first applied.
    pub(super) ended: BTreeMap<SessionId, WorldTime>,
    /// The index of the entry that has ended each session.
    pub(super) ended_at: BTreeMap<SessionId, u64>,
    /// Sessions whose fence has settled since this list was last drained.
    pub(super) released: Vec<SessionId>,
    /// The indexes of the opens that have brought a delegation.
    pub(super) delegations: BTreeSet<u64>,
    /// Files that were released in the step of a server that applied an earlier index. A delegation from that index
    /// was in no table that the simulator saw.
    pub(super) released_unseen: BTreeSet<(u64, InodeId)>,
    /// Whether each session had the volume lease when it first appeared in a table.
    pub(super) attached_with_lease: BTreeMap<SessionId, bool>,
    /// File lengths measured by storage since this list was last drained.
    pub(super) measured: Vec<(InodeId, u64)>,
    /// Snapshots committed since this list was last drained.
    pub(super) snapshots: Vec<VolumeId>,
    /// The instance of each session that has one.
    instances: BTreeMap<SessionId, (String, InstanceGeneration)>,
}

impl Truth {
    pub(super) fn new(shard: ShardId) -> Self {
        Self {
            shard,
            entries: BTreeMap::new(),
            leaders: BTreeMap::new(),
            fenced: BTreeMap::new(),
            ended: BTreeMap::new(),
            ended_at: BTreeMap::new(),
            released: Vec::new(),
            delegations: BTreeSet::new(),
            released_unseen: BTreeSet::new(),
            attached_with_lease: BTreeMap::new(),
            measured: Vec::new(),
            snapshots: Vec::new(),
            instances: BTreeMap::new(),
        }
    }

    /// Records the delegations that are in the table after a step that applied the entries from `first` on. A mount
    /// may release a file before its open is answered, so that one step grants and ends a delegation.
    pub(super) fn observe_delegations(&mut self, first: u64, lasting: Vec<LogIndex>) {
        self.delegations.extend(lasting.into_iter().map(|index| index.0));
        for (index, committed) in self.entries.range(first + 1..) {
            if let Some(VolumesEntry::Mutate { mutation: Mutation::Release { inodes }, .. }) =
                volumes_entry(&committed.entry.data)
            {
                for (inode, _) in inodes {
                    self.released_unseen.extend((first..*index).map(|earlier| (earlier, inode)));
                }
            }
        }
    }

    /// Records the sessions that are new in the table.
    pub(super) fn observe_sessions(&mut self, sessions: Vec<(SessionId, bool)>) {
        for (session, has_lease) in sessions {
            self.attached_with_lease.entry(session).or_insert(has_lease);
        }
    }

    /// Records that a server applied an entry.
    pub(super) fn applied(&mut self, server: ServerId, entry: &LogEntry, at: WorldTime) -> Result<(), String> {
        let index = entry.at.index.0;
        let answered_at = (self.leaders.get(&entry.at.term) == Some(&server)).then_some(at);
        if let Some(first) = self.entries.get_mut(&index) {
            first.answered_at = first.answered_at.or(answered_at);
            if first.entry.at.term != entry.at.term || first.entry.data != entry.data {
                return Err(format!(
                    "{} at {index}: {server} applied an entry of {}, another server one of {}",
                    self.shard, entry.at.term, first.entry.at.term
                ));
            }
            return Ok(());
        }
        if self.shard != ShardId::CLUSTER {
            match volumes_entry(&entry.data) {
                Some(VolumesEntry::EndStep { session, .. }) => {
                    self.released.extend((!self.fenced.contains_key(&session)).then_some(session));
                    self.fenced.entry(session).or_insert(at);
                }
                Some(VolumesEntry::Attach { session, instance, .. }) if !instance.0.is_empty() => {
                    self.instances.insert(session, instance);
                }
                Some(VolumesEntry::Resume { session, resume, .. }) if !resume.client.instance.is_empty() => {
                    self.instances.insert(session, (resume.client.instance, resume.client.instance_generation));
                }
                Some(VolumesEntry::RaiseGeneration { instance, generation }) => {
                    let lesser = self.instances.iter().filter(|(_, of)| of.0 == instance && of.1 < generation);
                    for session in lesser.map(|(session, _)| *session) {
                        self.ended.entry(session).or_insert(at);
                    }
                }
                Some(VolumesEntry::Cleaned { measured, .. }) => {
                    self.measured.extend(measured.into_iter().map(|(inode, _, length)| (inode, length)));
                }
                Some(VolumesEntry::End { sessions, .. }) => {
                    for session in sessions {
                        self.ended.entry(session).or_insert(at);
                        self.ended_at.entry(session).or_insert(index);
                    }
                }
                Some(VolumesEntry::Snapshot { snapshot, .. }) => self.snapshots.push(snapshot),
                _ => {}
            }
        }
        self.entries.insert(index, Committed { entry: entry.clone(), at, answered_at });
        Ok(())
    }

    /// Records that a server leads in a term.
    pub(super) fn leads(&mut self, server: ServerId, term: Term) -> Result<(), String> {
        match *self.leaders.entry(term).or_insert(server) {
            other if other != server => Err(format!("{other} and {server} both lead in {term}")),
            _ => Ok(()),
        }
    }

    /// A time by which a session's fence had certainly settled.
    pub(super) fn fence_settled(&self, session: SessionId) -> Option<WorldTime> {
        self.fenced.get(&session).copied()
    }

    /// The highest index whose effect a client can have seen by now.
    pub(super) fn newest(&self) -> u64 {
        self.entries.last_key_value().map_or(0, |(index, _)| *index)
    }
}
