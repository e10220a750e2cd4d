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
use super::pending::ReadFor;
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
struct OpenWait {
    waiter: Waiter,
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

/// The waiting requests, in arrival order.
#[derive(Debug, Default)]
pub(super) struct OpenWaits {
    waits: Vec<OpenWait>,
}

impl OpenWaits {
    /// All waiting requests.
    pub(super) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        self.waits.iter().map(|wait| wait.waiter)
    }

    /// The sessions that wait for an inode, each with its access mode.
    pub(super) fn of(&self, volume: VolumeId, inode: InodeId) -> impl Iterator<Item = (SessionId, Access)> + '_ {
        let waits = self.waits.iter().filter(move |wait| (wait.volume, wait.inode) == (volume, inode));
        waits.map(|wait| (wait.session, wait.access))
    }

    /// Queues a request whose open conflicts with other sessions. Returns those, which the caller must probe.
    pub(super) fn await_open(
        &mut self,
        cx: &VolumesContext<'_>,
        waiter: Waiter,
        session: SessionId,
        (inode, access): (InodeId, Access),
        waited: Duration,
    ) -> Vec<SessionId> {
        let Some(volume) = cx.volumes.machine.sessions().get(&session).map(|row| row.volume) else { return Vec::new() };
        let nothing = Batch::new();
        let txn = Txn::new(&**cx.volumes.table(), cx.volumes.hot(), &nothing);
        // The next read reports a table error.
        let patience = find_inode(&txn, volume, inode).and_then(|row| policy(&txn, volume, &row));
        let patience = Duration::from_secs(patience.map_or(0, |policy| u64::from(policy.wait)));
        let until = cx.ticks + ticks(patience.saturating_sub(waited));
        let since = cx.now - waited;
        let wait = OpenWait { waiter, session, volume, inode, access, since, until, heard: BTreeSet::new() };
        let holders = holders_of(cx, &wait).unwrap_or_default();
        self.waits.push(wait);
        holders
    }

    /// The sessions whose opens block a waiting request.
    pub(super) fn openers_wanted(&self, cx: &VolumesContext<'_>) -> BTreeMap<SessionId, Claim> {
        let holders = |wait: &OpenWait| {
            let claim = (wait.session, wait.since);
            holders_of(cx, wait).unwrap_or_default().into_iter().map(move |holder| (holder, claim))
        };
        self.waits.iter().flat_map(holders).collect()
    }

    /// Whether a waiting open still needs proof that this session is alive.
    pub(super) fn is_sign_wanted(&self, cx: &VolumesContext<'_>, session: SessionId) -> bool {
        let unheard = |wait: &&OpenWait| !wait.heard.contains(&session);
        let holds = |wait: &OpenWait| holders_of(cx, wait).is_ok_and(|holders| holders.contains(&session));
        self.waits.iter().filter(unheard).any(holds)
    }

    /// Records that a session is alive.
    pub(super) fn heard_of_opener(&mut self, cx: &mut VolumesContext<'_>, session: SessionId) {
        if self.waits.is_empty() {
            return;
        }
        let mut news = false;
        for wait in &mut self.waits {
            news |= wait.heard.insert(session);
        }
        if news {
            self.decide_open_waits(cx);
        }
    }

    /// Answers the waits that are unblocked or have timed out.
    pub(super) fn decide_open_waits(&mut self, cx: &mut VolumesContext<'_>) {
        let rows = cx.volumes.machine.sessions();
        let lives = |wait: &OpenWait, holder: &SessionId| {
            wait.heard.contains(holder) && rows.get(holder).is_some_and(|row| row.phase == Phase::Attached)
        };
        let mut free = Vec::new();
        let mut refused = Vec::new();
        let mut kept = Vec::new();
        for wait in &self.waits {
            match holders_of(cx, wait) {
                Ok(holders) if !holders.is_empty() => {
                    let over = cx.ticks >= wait.until && holders.iter().any(|holder| lives(wait, holder));
                    if over { refused.push(wait.waiter) } else { kept.push(wait.clone()) }
                }
                // The repeated read reports a table error or a deleted file.
                _ => free.push(wait.clone()),
            }
        }
        self.waits = kept;
        for waiter in refused {
            cx.refuse(waiter.asker, NamespaceError::Busy.into());
        }
        for wait in free {
            let query = Query::AwaitOpen { inode: wait.inode, access: wait.access, waited_ms: 0 };
            cx.volumes_read(ReadFor::Query(wait.waiter, wait.session, query));
        }
    }

    /// Tells waiters at their deadline to open again, which reports the current conflict.
    pub(super) fn tick_open_waits(&mut self, cx: &mut VolumesContext<'_>) {
        if self.waits.is_empty() {
            return;
        }
        for wait in std::mem::take(&mut self.waits) {
            if let Err(error) = cx.session_state(wait.session) {
                cx.refuse(wait.waiter.asker, error);
            } else if !cx.is_open(wait.waiter.asker) {
                // The caller has cancelled.
            } else if wait.waiter.is_due(cx.now) {
                cx.answer_done(wait.waiter);
            } else {
                self.waits.push(wait);
            }
        }
        self.decide_open_waits(cx);
    }
}

fn holders_of(cx: &VolumesContext<'_>, wait: &OpenWait) -> Applied<Vec<SessionId>> {
    let nothing = Batch::new();
    let txn = Txn::new(&**cx.volumes.table(), cx.volumes.hot(), &nothing);
    in_the_way_of_opening(&txn, (wait.volume, wait.inode), wait.session, wait.access)
}
