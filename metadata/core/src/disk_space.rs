//! Disk space on the metadata servers: the tables may not grow while too few servers have space.
//!
//! * A server with a nearly full disk repeatedly tells all others. A reachable server that sends no such report has
//!   space. An unreachable server's last report stands, and after 30 s it counts as full, because the remaining servers
//!   must not fill up.
//! * Shard 1's leader checks that a majority has space. A minority may fill up and fall behind, and catches up once it
//!   has space. Without a majority, the leader proposes a command that makes the shard refuse growth with `NoSpace`.
//!   Every replica switches at the same log index, and a retry of an earlier mutation still gets its cached reply.
//! * Operations that free space or only change existing rows continue: remove, truncate, write and ending a session.

use crate::api::Effect;
use crate::cluster::Cluster;
use crate::replica::Replica;
use crate::volumes::Volumes;
use holdfast_types::ServerId;
use holdfast_wire::peer::PeerMessage;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Ticks between two low-space reports.
const SAY_TICKS: u64 = crate::api::ticks(Duration::from_secs(1));
/// A reachable server that has not reported low space for this long has space.
const SILENT_TICKS: u64 = 4 * SAY_TICKS;
/// A server that is unreachable for this long counts as full. Longer than a restart takes.
const AWAY_TICKS: u64 = 30 * SAY_TICKS;

/// Which servers are low on space.
#[derive(Debug, Default)]
pub(crate) struct DiskSpace {
    /// This server.
    low_here: bool,
    said: Option<u64>,
    /// For other servers: the tick of the last low-space report, and the tick at which each became unreachable.
    low_there: BTreeMap<ServerId, u64>,
    unheard: BTreeMap<ServerId, u64>,
    /// The tick at which this server became leader of shard 1.
    leads_since: Option<u64>,
}

impl DiskSpace {
    /// Updates the state of the other voters, each given with whether it is reachable.
    fn look(&mut self, now: u64, others: &[(ServerId, bool)]) {
        for (id, heard) in others {
            if *heard {
                self.unheard.remove(id);
                // Only a reachable server's report expires.
                if self.low_there.get(id).is_some_and(|said| now >= *said + SILENT_TICKS) {
                    self.low_there.remove(id);
                }
            } else {
                self.unheard.entry(*id).or_insert(now);
            }
        }
        let known = |id: &ServerId| others.iter().any(|(other, _)| other == id);
        // The reports of other shards' servers are kept for the health check.
        self.low_there.retain(|id, said| known(id) || now < *said + SILENT_TICKS);
        self.unheard.retain(|id, _| known(id));
    }

    fn has_room(&self, now: u64, id: ServerId) -> bool {
        !self.low_there.contains_key(&id) && self.unheard.get(&id).is_none_or(|since| now < *since + AWAY_TICKS)
    }

    /// Whether the voters with space, counting this server, are fewer than a majority.
    fn is_short(&self, now: u64, others: &[(ServerId, bool)]) -> bool {
        let with_room = others.iter().filter(|(id, _)| self.has_room(now, *id)).count() + usize::from(!self.low_here);
        with_room <= others.len().div_ceil(2)
    }

    /// Records that this server's free space crossed the threshold.
    pub(crate) fn set_low(&mut self, low: bool) {
        self.low_here = low;
        self.said = None;
    }

    /// Records another server's low-space report.
    pub(crate) fn hear_low(&mut self, from: ServerId, now: u64) {
        self.low_there.insert(from, now);
    }

    /// The servers that report low space now.
    pub(crate) fn low_servers(&self, me: ServerId, now: u64) -> BTreeSet<ServerId> {
        let others = self.low_there.iter().filter(|(_, said)| now < **said + SILENT_TICKS).map(|(id, _)| *id);
        others.chain(self.low_here.then_some(me)).collect()
    }

    /// Tells the other servers once a second while this one is low on space.
    pub(crate) fn report(&mut self, me: ServerId, cluster: &Cluster, now: u64, out: &mut Vec<Effect>) {
        let due = self.said.is_none_or(|said| now >= said + SAY_TICKS);
        if self.low_here && due {
            self.said = Some(now);
            let others = cluster.servers.keys().copied().filter(|id| *id != me);
            out.extend(others.map(|to| Effect::Send { to, message: PeerMessage::LittleRoom }));
        }
    }

    /// As leader of shard 1, returns the new value of the low-space flag when a change is due.
    pub(crate) fn flag_change(&mut self, me: ServerId, volumes: &Replica<Volumes>, now: u64) -> Option<bool> {
        if !volumes.is_ready_to_lead() || volumes.halted().is_some() {
            self.leads_since = None;
            return None;
        }
        let since = *self.leads_since.get_or_insert(now);
        let voters = volumes.members().voters.into_iter().map(ServerId);
        let others: Vec<(ServerId, bool)> = voters.filter(|id| *id != me).map(|id| (id, volumes.hears(id.0))).collect();
        self.look(now, &others);
        let short = self.is_short(now, &others);
        // A new leader has not yet heard every report, so it may set the flag but not clear it.
        let may = short || now >= since + SILENT_TICKS;
        (may && short != volumes.machine.is_short_of_room()).then_some(short)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_short_only_if_a_majority_is_low() {
        let few = |here: bool, low: &[u64], others: u64| {
            let low_there = low.iter().map(|id| (ServerId(*id), 0)).collect();
            let room = DiskSpace { low_here: here, low_there, ..DiskSpace::default() };
            room.is_short(1, &(2..2 + others).map(|id| (ServerId(id), true)).collect::<Vec<_>>())
        };
        assert!(!few(false, &[], 2) && !few(false, &[2], 2) && few(false, &[2, 3], 2) && few(true, &[2], 2));
        assert!(few(true, &[], 0) && !few(false, &[7], 0), "who does not vote does not count");
        assert!(!few(true, &[4], 4) && few(true, &[2, 4], 4) && few(false, &[2], 1) && !few(false, &[], 1));
    }

    #[test]
    fn silent_server_keeps_its_last_report_and_soon_stops_counting() {
        let mut room = DiskSpace::default();
        let (b, c) = (ServerId(2), ServerId(3));
        room.low_there.extend([(b, 0), (c, 0)]);
        room.look(1, &[(b, true), (c, false)]);
        assert!(room.is_short(1, &[(b, true), (c, false)]));
        let later = SILENT_TICKS + 1;
        room.low_there.insert(b, later);
        room.look(later, &[(b, true), (c, false)]);
        assert!(room.is_short(later, &[(b, true), (c, false)]), "c died with a full disk");
        room.look(2 * later, &[(b, true), (c, true)]);
        assert!(!room.is_short(2 * later, &[(b, true), (c, true)]), "both are heard, and say nothing");
        // One server is already unreachable when another's disk fills.
        let mut room = DiskSpace::default();
        room.look(0, &[(b, true), (c, false)]);
        room.low_there.insert(b, AWAY_TICKS);
        assert!(!room.is_short(AWAY_TICKS - 1, &[(b, true), (c, false)]), "it may be starting again");
        assert!(room.is_short(AWAY_TICKS, &[(b, true), (c, false)]));
    }
}
