//! What shard 0's leader knows about the shards of volumes.
//!
//! One function, [`OwnShard::fact`], reads a shard's table. The leader calls it for the shard that its own server holds. The
//! leaders of the other shards call it for it, and report the results that have changed.
//!
//! * A missing fact means "unknown", never "empty".
//! * Facts may be stale. Those that cause a command stay true once they are: a volume is dropped, a seal is followed.
//! * The facts of one report are of one applied state, and a lost report is followed by a whole one.

use crate::api::{Effect, ticks};
use holdfast_types::{MapVersion, ServerId, SessionId, ShardId, Term, VolumeId};
use holdfast_wire::admin::SessionState;
use holdfast_wire::peer::PeerMessage;
use holdfast_wire::shards::{Fact, ShardReport, Subject};
use std::collections::BTreeMap;
use std::time::Duration;

/// A shard has no leader if it has not reported for this long, which covers an election.
const SILENT_TICKS: u64 = ticks(Duration::from_secs(4));

/// This server's replica of a shard of volumes.
pub(crate) trait OwnShard {
    fn id(&self) -> ShardId;
    fn led_by(&self) -> Option<ServerId>;
    /// What its table says about a subject.
    fn fact(&self, subject: Subject) -> Option<Fact>;
}

/// Answers questions about any shard, from this server's replica or from the reports.
#[derive(Clone, Copy)]
pub(crate) struct ShardFacts<'a> {
    own: &'a dyn OwnShard,
    reports: &'a Reports,
    tick: u64,
}

impl<'a> ShardFacts<'a> {
    pub(crate) fn new(own: &'a dyn OwnShard, reports: &'a Reports, tick: u64) -> Self {
        Self { own, reports, tick }
    }

    fn get(self, shard: ShardId, subject: Subject) -> Option<Fact> {
        if shard == self.own.id() {
            return self.own.fact(subject);
        }
        self.reports.shards.get(&shard)?.facts.get(&subject).cloned()
    }

    /// The first fact about a subject that does not name its shard.
    fn find(self, subject: Subject) -> Option<Fact> {
        let mut shards = std::iter::once(self.own.id()).chain(self.reports.shards.keys().copied());
        shards.find_map(|shard| self.get(shard, subject))
    }

    /// The bytes and inodes of a volume or a pending snapshot.
    pub(crate) fn used(self, id: VolumeId) -> Option<(u64, u64)> {
        let Fact::Used(bytes, inodes) = self.get(id.shard(), Subject::Volume(id))? else { return None };
        Some((bytes, inodes))
    }

    /// The number of a volume's files that a metadata restore has marked, if it has any.
    pub(crate) fn lost_files(self, id: VolumeId) -> Option<u64> {
        let Fact::Count(count) = self.get(id.shard(), Subject::LostFiles(id))? else { return None };
        Some(count)
    }

    /// Whether a purged volume's rows and chunks are known to be gone.
    pub(crate) fn is_dropped(self, id: VolumeId) -> bool {
        self.get(id.shard(), Subject::Dropped(id)).is_some()
    }

    /// The version that its shard has followed of a family with a pending snapshot.
    pub(crate) fn followed(self, id: VolumeId) -> Option<MapVersion> {
        let Fact::Followed(version) = self.get(id.shard(), Subject::Family(id))? else { return None };
        Some(version)
    }

    /// The volume and the state of a session that has attached.
    pub(crate) fn session(self, id: SessionId) -> Option<(VolumeId, SessionState)> {
        let Fact::Session(volume, state) = self.find(Subject::Session(id))? else { return None };
        Some((volume, state))
    }

    /// Whether a shard refuses growth, because too few of its servers have disk space.
    pub(crate) fn is_any_short_of_room(self) -> bool {
        self.find(Subject::ShortOfRoom).is_some()
    }

    /// Whether this one does.
    pub(crate) fn is_short_of_room(self, shard: ShardId) -> bool {
        self.get(shard, Subject::ShortOfRoom).is_some()
    }

    /// Whether this server has not led shard 0 long enough to have heard from every shard that works.
    pub(crate) fn is_early(self) -> bool {
        self.tick < self.reports.unled + SILENT_TICKS
    }

    /// A shard's leader, if it has been heard of lately.
    pub(crate) fn leader(self, shard: ShardId) -> Option<ServerId> {
        if shard == self.own.id() {
            let recent = self.reports.own_leader.filter(|(_, seen)| self.tick < seen + SILENT_TICKS);
            return self.own.led_by().or(recent.map(|(leader, _)| leader));
        }
        self.reports.shards.get(&shard).filter(|held| self.tick < held.heard + SILENT_TICKS).map(|held| held.leader)
    }
}

/// The reports that this server has received.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    shards: BTreeMap<ShardId, ReportSum>,
    /// The last tick at which this server did not lead shard 0.
    unled: u64,
    /// The last leader of this server's own shard, and the tick at which it led.
    own_leader: Option<(ServerId, u64)>,
}

/// The sum of one leader's reports.
#[derive(Debug)]
struct ReportSum {
    leader: ServerId,
    /// The term and the number of the last one.
    last: (Term, u64),
    heard: u64,
    facts: BTreeMap<Subject, Fact>,
}

impl Reports {
    /// Drops what a former leader of shard 0 has, because nothing updates it any more.
    pub(crate) fn tick(&mut self, leads: bool, own: &dyn OwnShard, tick: u64) {
        self.own_leader = own.led_by().map(|leader| (leader, tick)).or(self.own_leader);
        if !leads {
            self.shards.clear();
            self.unled = tick;
        }
    }

    /// Takes a report from a server of `shard`.
    pub(crate) fn hear(
        &mut self,
        from: ServerId,
        shard: ShardId,
        report: ShardReport,
        tick: u64,
        out: &mut Vec<Effect>,
    ) {
        let ShardReport { term, number, is_whole, facts } = report;
        let last = self.shards.get(&shard).map(|held| held.last);
        if last >= Some((term, number)) {
            return;
        }
        if !is_whole && last != Some((term, number.wrapping_sub(1))) {
            return out.push(Effect::Send { to: from, message: PeerMessage::ReportMissed });
        }
        let mut known = self.shards.remove(&shard).filter(|_| !is_whole).map(|held| held.facts).unwrap_or_default();
        for (subject, fact) in facts {
            match fact {
                Some(fact) => known.insert(subject, fact),
                None => known.remove(&subject),
            };
        }
        self.shards.insert(shard, ReportSum { leader: from, last: (term, number), heard: tick, facts: known });
    }
}
