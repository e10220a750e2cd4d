//! Reads the [facts](crate::shard_facts) of this server's shard of volumes, and reports those that have changed to
//! shard 0's leader.

use crate::api::{Effect, ticks};
use crate::cluster::Cluster;
use crate::health::LOST_COUNTED_MAX;
use crate::replica::Replica;
use crate::shard_facts::OwnShard;
use crate::tables::loss;
use crate::tables::session::Phase;
use crate::tables::volume::{self, DroppedRow, VolumeRow};
use crate::txn::Txn;
use crate::volumes::Volumes;
use holdfast_store::Batch;
use holdfast_types::{ServerId, ShardId, Term};
use holdfast_wire::admin::SessionState;
use holdfast_wire::peer::PeerMessage;
use holdfast_wire::shards::{Fact, ShardReport, Subject};
use std::collections::BTreeMap;
use std::time::Duration;

/// The time between two reports. Each reads every volume and session of the shard, as the health check does.
const REPORT_TICKS: u64 = ticks(Duration::from_secs(1));

impl OwnShard for Replica<Volumes> {
    fn id(&self) -> ShardId {
        self.shard
    }

    fn led_by(&self) -> Option<ServerId> {
        self.leader().filter(|_| self.halted().is_none())
    }

    /// The rows are hot, except for the lost files of a restored volume.
    fn fact(&self, subject: Subject) -> Option<Fact> {
        let machine = &self.machine;
        match subject {
            Subject::Volume(id) => {
                let nothing = Batch::new();
                let txn = Txn::new(&**self.table(), self.hot(), &nothing);
                // A volume has no row until it is first mounted.
                let Some(row) = txn.get::<VolumeRow>(&volume::key(id)).ok()? else { return Some(Fact::Used(0, 0)) };
                Some(Fact::Used(u64::try_from(row.bytes_used).unwrap_or(u64::MAX), row.inodes_used))
            }
            Subject::LostFiles(id) => {
                let nothing = Batch::new();
                let txn = Txn::new(&**self.table(), self.hot(), &nothing);
                txn.get::<VolumeRow>(&volume::key(id)).ok()?.filter(VolumeRow::was_restored)?;
                let count = txn.prefix(loss::lost_in(id), LOST_COUNTED_MAX).ok()?.len();
                (count > 0).then_some(Fact::Count(count as u64))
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
    /// Makes the next report whole, because the receiver has missed or dropped one.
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
        let Some(to) = cluster.leader().filter(is_elsewhere).filter(|_| volumes.is_ready_to_lead()) else {
            return self.start_over();
        };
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
        let now: BTreeMap<_, _> = subjects.into_iter().filter_map(|of| Some((of, volumes.fact(of)?))).collect();
        let mut facts: Vec<(Subject, Option<Fact>)> = Vec::new();
        if is_due {
            facts.extend(self.sent.keys().filter(|subject| !now.contains_key(subject)).map(|subject| (*subject, None)));
            self.sent.retain(|subject, _| now.contains_key(subject));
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
    let of_volumes = own.flat_map(|(id, is_purged)| match is_purged {
        true => vec![Subject::Dropped(id)],
        false => vec![Subject::Volume(id), Subject::LostFiles(id)],
    });
    of_volumes.chain(volumes.machine.sessions().keys().copied().map(Subject::Session)).chain([Subject::ShortOfRoom])
}
