//! Waits for conflicting opens. They are kept in the leader's memory, because clients repeat them to a new leader.
//!
//! ```text
//! Open ──OpenElsewhere──▶ AwaitOpen ──closed, or its holder fenced──▶ Done: Open again
//!                             └──a holder has proved alive, and the policy's wait is over──▶ Busy
//! ```
//! * The leader probes each holder by answering its pending renewal at once, so that it renews. A live holder therefore
//!   costs the opener two round trips. A dead one is fenced when its session times out.
//! * As with locks, a wait is a read and uses no sequence, however long it takes.

use super::context::VolumesContext;
use super::lead::ReadFor;
use super::takeovers::Claim;
use crate::api::ticks;
use crate::error::Applied;
use crate::ops::{find_inode, in_the_way_of_opening, policy};
use crate::replies::Waiter;
use crate::tables::session::Phase;
use crate::txn::Txn;
use holdfast_store::Batch;
use holdfast_types::{InodeId, Instant, SessionId, VolumeId};
use holdfast_wire::namespace::{NamespaceError, Query};
use holdfast_wire::open::Access;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A request waiting until a file can be opened.
#[derive(Clone, Debug)]
pub(super) struct OpenWait {
    pub(super) waiter: Waiter,
    session: SessionId,
    volume: VolumeId,
    inode: InodeId,
    access: Access,
    since: Instant,
    /// The tick until which it waits for live holders.
    until: u64,
    /// The sessions heard from since the wait began.
    heard: BTreeSet<SessionId>,
}

impl OpenWait {
    /// The waiting session and its access mode, if it waits for this inode.
    pub(super) fn is_for(&self, volume: VolumeId, inode: InodeId) -> Option<(SessionId, Access)> {
        ((self.volume, self.inode) == (volume, inode)).then_some((self.session, self.access))
    }
}

impl VolumesContext<'_> {
    /// Queues a request whose open conflicts with other sessions.
    pub(super) fn await_open(
        &mut self,
        waiter: Waiter,
        session: SessionId,
        (inode, access): (InodeId, Access),
        waited: Duration,
    ) {
        let Some(volume) = self.volumes.machine.sessions().get(&session).map(|row| row.volume) else { return };
        let nothing = Batch::new();
        let txn = Txn::new(&**self.volumes.table(), self.volumes.hot(), &nothing);
        // The next read reports a table error.
        let patience = find_inode(&txn, volume, inode).and_then(|row| policy(&txn, volume, &row));
        let patience = Duration::from_secs(patience.map_or(0, |policy| u64::from(policy.wait)));
        let until = self.ticks + ticks(patience.saturating_sub(waited));
        let since = self.now - waited;
        let wait = OpenWait { waiter, session, volume, inode, access, since, until, heard: BTreeSet::new() };
        let holders = self.holders_of(&wait).unwrap_or_default();
        self.volumes_lead.open_waits.push(wait);
        self.ask_for_a_sign(&holders);
    }

    fn holders_of(&self, wait: &OpenWait) -> Applied<Vec<SessionId>> {
        let nothing = Batch::new();
        let txn = Txn::new(&**self.volumes.table(), self.volumes.hot(), &nothing);
        in_the_way_of_opening(&txn, (wait.volume, wait.inode), wait.session, wait.access)
    }

    /// The sessions whose opens block a waiting request.
    pub(super) fn openers_wanted(&self) -> BTreeMap<SessionId, Claim> {
        let holders = |wait: &OpenWait| {
            let claim = (wait.session, wait.since);
            self.holders_of(wait).unwrap_or_default().into_iter().map(move |holder| (holder, claim))
        };
        self.volumes_lead.open_waits.iter().flat_map(holders).collect()
    }

    /// Whether a waiting open still needs proof that this session is alive.
    pub(super) fn is_sign_wanted(&self, session: SessionId) -> bool {
        let unheard = |wait: &&OpenWait| !wait.heard.contains(&session);
        let holds = |wait: &OpenWait| self.holders_of(wait).is_ok_and(|holders| holders.contains(&session));
        self.volumes_lead.open_waits.iter().filter(unheard).any(holds)
    }

    /// Records that a session is alive.
    pub(super) fn heard_of_opener(&mut self, session: SessionId) {
        if self.volumes_lead.open_waits.is_empty() {
            return;
        }
        let mut news = false;
        for wait in &mut self.volumes_lead.open_waits {
            news |= wait.heard.insert(session);
        }
        if news {
            self.decide_open_waits();
        }
    }

    /// Answers the waits that are unblocked or have timed out.
    pub(super) fn decide_open_waits(&mut self) {
        let rows = self.volumes.machine.sessions();
        let lives = |wait: &OpenWait, holder: &SessionId| {
            wait.heard.contains(holder) && rows.get(holder).is_some_and(|row| row.phase == Phase::Attached)
        };
        let mut free = Vec::new();
        let mut refused = Vec::new();
        let mut kept = Vec::new();
        for wait in &self.volumes_lead.open_waits {
            match self.holders_of(wait) {
                Ok(holders) if !holders.is_empty() => {
                    let over = self.ticks >= wait.until && holders.iter().any(|holder| lives(wait, holder));
                    if over { refused.push(wait.waiter) } else { kept.push(wait.clone()) }
                }
                // The repeated read reports a table error or a deleted file.
                _ => free.push(wait.clone()),
            }
        }
        self.volumes_lead.open_waits = kept;
        for waiter in refused {
            self.refuse(waiter.asker, NamespaceError::Busy.into());
        }
        for wait in free {
            let query = Query::AwaitOpen { inode: wait.inode, access: wait.access, waited_ms: 0 };
            self.volumes_read(ReadFor::Query(wait.waiter, wait.session, query));
        }
    }

    /// Tells waiters at their deadline to open again, which reports the current conflict.
    pub(super) fn tick_open_waits(&mut self) {
        if self.volumes_lead.open_waits.is_empty() {
            return;
        }
        for wait in std::mem::take(&mut self.volumes_lead.open_waits) {
            if let Err(error) = self.session_state(wait.session) {
                self.refuse(wait.waiter.asker, error);
            } else if !self.is_open(wait.waiter.asker) {
                // The caller has cancelled.
            } else if wait.waiter.is_due(self.now) {
                self.answer_done(wait.waiter);
            } else {
                self.volumes_lead.open_waits.push(wait);
            }
        }
        self.decide_open_waits();
    }
}
