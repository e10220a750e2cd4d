//! What shard 0's leader knows about the shards of volumes.
//!
//! One function, `fact`, reads a shard's table. The leader calls it for the shard that its own server holds. The
//! leaders of the other shards call it for it, and report the results that have changed.
//!
//! * A missing fact means "unknown", never "empty".
//! * Facts may be stale. Those that cause a command stay true once they are: a volume is dropped, a seal is followed.
//! * The facts of one report are of one applied state, and a lost report is followed by a whole one.

use crate::api::{Effect, ticks};
use crate::cluster::Cluster;
use crate::replica::Replica;
use crate::tables::session::Phase;
use crate::tables::volume::{self, DroppedRow, VolumeRow};
use crate::txn::Txn;
use crate::volumes::Volumes;
use holdfast_store::Batch;
use holdfast_types::{MapVersion, ServerId, SessionId, ShardId, Term, VolumeId};
use holdfast_wire::admin::SessionState;
use holdfast_wire::peer::PeerMessage;
use holdfast_wire::shards::{Fact, ShardReport, Subject};
use std::collections::BTreeMap;
use std::time::Duration;

/// The time between two reports. Each reads every volume and session of the shard, as the health check does.
const REPORT_TICKS: u64 = ticks(Duration::from_secs(1));
/// A shard has no leader if it has not reported for this long, which covers an election.
const SILENT_TICKS: u64 = ticks(Duration::from_secs(4));

/// What a replica's table says about a subject. It touches no disk, because the rows are hot.
fn fact(volumes: &Replica<Volumes>, subject: Subject) -> Option<Fact> {
    let machine = &volumes.machine;
    match subject {
        Subject::Volume(id) => {
            let nothing = Batch::new();
            let txn = Txn::new(&**volumes.table(), volumes.hot(), &nothing);
            // A volume has no row until it is first mounted.
            let Some(row) = txn.get::<VolumeRow>(&volume::key(id)).ok()? else { return Some(Fact::Used(0, 0)) };
            Some(Fact::Used(u64::try_from(row.bytes_used).unwrap_or(u64::MAX), row.inodes_used))
        }
        Subject::Dropped(id) => (machine.dropped().get(&id) == Some(&DroppedRow::Done)).then_some(Fact::Yes),
        Subject::Family(id) => machine.families().get(&id).map(|row| Fact::Followed(row.family.version)),
        Subject::Session(id) => {
            let row = machine.sessions().get(&id)?;
            let state = match (&row.phase, row.parked) {
                (Phase::Ending { reason }, _) => SessionState::Ending { reason: reason.to_string() },
                (Phase::Attached, Some(since)) => SessionState::Silent { since },
                (Phase::Attached, None) => SessionState::Attached { holds_volume: row.lease.is_held() },
            };
            Some(Fact::Session(row.volume, state))
        }
        Subject::ShortOfRoom => machine.is_short_of_room().then_some(Fact::Yes),
    }
}

/// Answers questions about any shard, from this server's replica or from the reports.
#[derive(Clone, Copy)]
pub(crate) struct ShardFacts<'a> {
    own: &'a Replica<Volumes>,
    reports: &'a Reports,
    tick: u64,
}

impl<'a> ShardFacts<'a> {
    pub(crate) fn new(own: &'a Replica<Volumes>, reports: &'a Reports, tick: u64) -> Self {
        Self { own, reports, tick }
    }

    fn get(self, shard: ShardId, subject: Subject) -> Option<Fact> {
        if shard == self.own.shard {
            return fact(self.own, subject);
        }
        self.reports.shards.get(&shard)?.facts.get(&subject).cloned()
    }

    /// The first fact about a subject that does not name its shard.
    fn find(self, subject: Subject) -> Option<Fact> {
        let mut shards = std::iter::once(self.own.shard).chain(self.reports.shards.keys().copied());
        shards.find_map(|shard| self.get(shard, subject))
    }

    /// The bytes and inodes of a volume or a pending snapshot.
    pub(crate) fn used(self, id: VolumeId) -> Option<(u64, u64)> {
        let Fact::Used(bytes, inodes) = self.get(id.shard(), Subject::Volume(id))? else { return None };
        Some((bytes, inodes))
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

    /// Whether this server has not led shard 0 long enough to have heard from every shard that works.
    pub(crate) fn is_early(self) -> bool {
        self.tick < self.reports.unled + SILENT_TICKS
    }

    /// A shard's leader, if it has been heard of lately.
    pub(crate) fn leader(self, shard: ShardId) -> Option<ServerId> {
        if shard == self.own.shard {
            return self.own.leader();
        }
        self.reports.shards.get(&shard).filter(|held| self.tick < held.heard + SILENT_TICKS).map(|held| held.leader)
    }
}

/// The reports that this server has received.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    shards: BTreeMap<ShardId, Held>,
    /// The last tick at which this server did not lead shard 0.
    unled: u64,
}

/// The sum of one leader's reports.
#[derive(Debug)]
struct Held {
    leader: ServerId,
    /// The term and the number of the last one.
    last: (Term, u64),
    heard: u64,
    facts: BTreeMap<Subject, Fact>,
}

impl Reports {
    /// Drops what a former leader of shard 0 has, because nothing updates it any more.
    pub(crate) fn tick(&mut self, leads: bool, tick: u64) {
        if !leads {
            *self = Self { shards: BTreeMap::new(), unled: tick };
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
        self.shards.insert(shard, Held { leader: from, last: (term, number), heard: tick, facts: known });
    }
}

/// Reports this server's shard while it leads it.
#[derive(Debug, Default)]
pub(crate) struct Reporter {
    /// Shard 0's leader, and this server's term, for which `sent` holds. `None` makes the next report whole.
    told: Option<(ServerId, Term)>,
    sent: BTreeMap<Subject, Fact>,
    number: u64,
    /// The tick of the next report about all subjects.
    due: u64,
}

impl Reporter {
    /// The receiver has missed a report.
    pub(crate) fn start_over(&mut self) {
        self.told = None;
    }

    /// Sends what is due. A snapshot's caller waits for its facts, so those go at once.
    pub(crate) fn drive(
        &mut self,
        cluster: &Replica<Cluster>,
        volumes: &Replica<Volumes>,
        tick: u64,
        out: &mut Vec<Effect>,
    ) {
        let machine = &cluster.machine;
        let is_elsewhere = |leader: &ServerId| machine.is_sharded() && machine.shard_of(*leader) != volumes.shard;
        let Some(to) = cluster.leader().filter(is_elsewhere).filter(|_| volumes.is_ready_to_lead()) else { return };
        let term = volumes.term();
        let is_whole = self.told.replace((to, term)) != Some((to, term));
        if is_whole {
            self.sent.clear();
        }
        let is_due = is_whole || tick >= self.due;
        let mut subjects = snapshot_subjects(machine, volumes.shard);
        if is_due {
            self.due = tick + REPORT_TICKS;
            subjects.extend(other_subjects(machine, volumes));
        }
        let now: BTreeMap<_, _> = subjects.into_iter().filter_map(|of| Some((of, fact(volumes, of)?))).collect();
        let mut facts: Vec<(Subject, Option<Fact>)> = Vec::new();
        if is_due {
            facts.extend(self.sent.extract_if(.., |subject, _| !now.contains_key(subject)).map(|(of, _)| (of, None)));
        }
        for (subject, fact) in now {
            if self.sent.get(&subject) != Some(&fact) {
                self.sent.insert(subject, fact.clone());
                facts.push((subject, Some(fact)));
            }
        }
        if is_due || !facts.is_empty() {
            self.number += 1;
            let report = ShardReport { term, number: self.number, is_whole, facts };
            out.push(Effect::Send { to, message: PeerMessage::Report(report) });
        }
    }
}

/// What shard 0's leader needs to settle a shard's pending snapshots.
fn snapshot_subjects(machine: &Cluster, shard: ShardId) -> Vec<Subject> {
    let pending = machine.families.pending().map(|row| &row.snapshot).filter(|snapshot| snapshot.id.shard() == shard);
    pending.flat_map(|snapshot| [Subject::Family(snapshot.family), Subject::Volume(snapshot.id)]).collect()
}

fn other_subjects<'a>(machine: &'a Cluster, volumes: &'a Replica<Volumes>) -> impl Iterator<Item = Subject> + 'a {
    let listed = machine.volumes.values().map(|row| (row.record.id, row.deleting));
    let all = listed.chain(machine.deleted.rows().keys().map(|id| (*id, false)));
    let own = all.filter(|(id, _)| id.shard() == volumes.shard);
    let of_volumes = own.map(|(id, is_purged)| if is_purged { Subject::Dropped(id) } else { Subject::Volume(id) });
    of_volumes.chain(volumes.machine.sessions().keys().copied().map(Subject::Session)).chain([Subject::ShortOfRoom])
}
