//! Orders turns at a file and the direct overwrites that several sessions make without one. Feature level 6.
//!
//! ```text
//! Guard(Overwrites) ──no turn is held or waits──▶ recorded ──a TakeFile waits: TurnWanted──▶ cleared by its holder
//! ```
//! Invariant: no new guard passes a request for a turn, because overlapping guards could keep that waiting for good.

use super::decision::{Decision, Decisions};
use super::queue::{WaitQueue, WaitingMutation};
use super::view::View;
use crate::ops::overwriters;
use holdfast_types::{InodeId, SessionId};

/// Whether a request for a turn or for the guard must wait for the other kind. `ahead` has the earlier requests.
pub(super) fn must_wait(
    view: &View<'_>,
    ahead: &WaitQueue,
    waiting: &mut WaitingMutation,
    out: &mut Decisions<'_>,
) -> bool {
    let session = waiting.request.session;
    let Some(volume) = view.shared_volume_of(session) else { return false };
    // Applying the mutation reports an unreadable table.
    let holders_of = |inode| view.read(|txn| overwriters(txn, volume, inode)).unwrap_or_default();
    if let Some(inode) = waiting.request.takes_file() {
        let holders = holders_of(inode).into_iter().filter(|holder| *holder != session).collect();
        ask_to_yield(view, waiting, inode, holders, out);
        return !waiting.overwriters.is_empty();
    }
    let Some(inode) = waiting.request.overwrites() else { return false };
    let wants_turn = |other: &WaitingMutation| {
        other.request.takes_file() == Some(inode) && view.volume_of(other.request.session) == Some(volume)
    };
    // A holder that repeats its request could not clear the guard while it waits.
    ahead.mutations().any(wants_turn) && !holders_of(inode).contains(&session)
}

/// Asks each holder once in a tick, because the event may be lost, or arrive before the holder knows of its guard.
fn ask_to_yield(
    view: &View<'_>,
    waiting: &mut WaitingMutation,
    inode: InodeId,
    holders: Vec<SessionId>,
    out: &mut Decisions<'_>,
) {
    for holder in holders.iter().filter(|holder| waiting.overwriters.get(holder) != Some(&view.ticks)) {
        out.push(Decision::WantTurn(*holder, inode));
    }
    waiting.overwriters = holders.into_iter().map(|holder| (holder, view.ticks)).collect();
}
