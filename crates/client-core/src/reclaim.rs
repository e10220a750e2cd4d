//! Before a file is refused for the volume's limit, the others of this mount give back what they have reserved and not used.
//!
//! ```text
//! refused ──▶ all is flushed, and bounds are released ──none has room to spare, or it takes too long──▶ it asks again, and that answer stands
//! ```
//! No file asks for more than it needs from the refusal until that answer. Writes that were acknowledged under a higher limit are stored all
//! the same.

use crate::control::Purpose;
use crate::core::{ClientCore, Timer};
use crate::file::{File, Lane};
use crate::room::blocks;
use holdfast_types::{InodeId, Instant};
use holdfast_wire::early::EarlyChange;
use holdfast_wire::namespace::Mutation;
use std::collections::BTreeSet;
use std::time::Duration;

/// A file that is written without a pause never gives back: it is waited for so long, and for as long not again.
const PATIENCE: Duration = Duration::from_secs(5);

/// Who waits.
#[derive(Default)]
pub(crate) struct Reclaim {
    pub refused: BTreeSet<InodeId>,
    pub asking_again: BTreeSet<InodeId>,
    since: Instant,
    not_before: Instant,
}

fn has_to_spare(file: &File) -> bool {
    let asks_ahead = file.lane == Some(Lane::Reserve) && blocks(file.asked_bound) > blocks(file.asked_least);
    // Who closes a file has forgotten its bound before the service has.
    asks_ahead || file.closing || (file.bound_held && blocks(file.base.size_bound) > blocks(file.size()))
}

impl ClientCore {
    /// Whether files are to give back what they can.
    pub(crate) fn reclaims(&self) -> bool {
        !self.reclaim.refused.is_empty() || !self.reclaim.asking_again.is_empty()
    }

    /// A file was refused, and will ask again. Also if nobody has room to spare: he may have had when the service decided.
    pub(crate) fn reclaim_for(&mut self, inode: InodeId) {
        if self.reclaim.refused.is_empty() {
            self.reclaim.since = self.now;
            self.timer(self.now + PATIENCE, Timer::File(inode));
            self.touched.extend(self.files.keys().copied());
        }
        self.reclaim.refused.insert(inode);
    }

    /// The limit was lowered after writes were acknowledged: reserves their room as an early change, which no limit refuses.
    pub(crate) fn overdraw(&mut self, inode: InodeId) {
        self.room_revoked();
        let stamp = self.stamp();
        let Some(file) = self.files.get_mut(&inode) else { return };
        file.lane = Some(Lane::Reserve);
        let end = file.dirty.end();
        let mutation = Mutation::Reserve { inode, generation: file.base.generation, bound: end, least: end };
        let changes = vec![EarlyChange { stamp, inode: InodeId(0), mutation }];
        self.mutate(Mutation::Early { first: 0, changes }, Purpose::Overdraw(inode));
    }

    /// An ordinary reservation follows, and its answer stands. Below feature level 2 it is refused again.
    pub(crate) fn overdrawn(&mut self, inode: InodeId) {
        let Some(file) = self.files.get_mut(&inode) else { return };
        file.lane = None;
        self.reclaim.asking_again.insert(inode);
        self.touched.insert(inode);
    }

    /// Those that were refused ask again, if it is time.
    pub(crate) fn check_reclaimed(&mut self) {
        let (files, reclaim) = (&self.files, &mut self.reclaim);
        reclaim.asking_again.retain(|inode| files.get(inode).is_some_and(|file| file.dirty.end() > file.limit()));
        if reclaim.refused.is_empty() {
            return;
        }
        let is_late = self.now >= reclaim.since + PATIENCE;
        let is_patient = !is_late && self.now >= reclaim.not_before;
        // Such a one waits for the cluster, however long that takes, and then gives back.
        let is_held_up = |file: &File| file.written_at <= reclaim.since && (file.lane.is_some() || !file.is_clean());
        if files.values().any(|file| has_to_spare(file) && (is_patient || is_held_up(file))) {
            return;
        }
        if is_late {
            reclaim.not_before = self.now + PATIENCE;
        }
        self.touched.extend(&reclaim.refused);
        reclaim.asking_again.append(&mut reclaim.refused);
    }
}
