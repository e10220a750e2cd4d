//! Stores the mapped pages of a shared file so that a crash leaves a state that its programs' memory really had.
//!
//! Programs on other hosts go on with these pages after this host has died. SQLite, for example, trusts the header of its
//! index. That header counts the frames that are in the log, and the entries that are in the index's other pages.
//!
//! | written-back pages wait for | because |
//! | --- | --- |
//! | the turn's hand-over, unless a call waits for them, and for at most [`HOLD_MAX`] | only then has the kernel written all pages back, while no program could store |
//! | the earlier writes to other shared files | the pages may refer to them |
//! | each other, in one patch. If none holds them, the file's first block follows the others and their size | that is where programs keep a header |

use crate::file::{File, Files, Mappings, Then, patch};
use crate::ops::leases::{hand_overs, mappings};
use crate::ops::state::requester::Requester;
use crate::sink::Timer;
use holdfast_types::InodeId;
use holdfast_types::limits::BLOCK_BYTES;
use std::time::Duration;

/// The longest that a flush waits for a hand-over, which may itself wait for a call that waits for that flush.
const HOLD_MAX: Duration = Duration::from_secs(1);

/// The write with this number has brought mapped pages.
pub(super) fn on_write(cx: &Requester<'_>, file: &mut File, number: u64) {
    let is_shared = cx.leases.is_turn(file.inode()) || cx.leases.is_awaited(file.inode());
    if is_shared && hand_overs::are_required(cx.config, &cx.metadata.cluster) {
        file.add_write_back(number);
    }
}

/// The offset below which nothing may be flushed yet.
pub(super) fn flush_floor(file: &File) -> u64 {
    if file.has_write_backs() && patch::ranges(file).is_none() && precede_first_block(file) { BLOCK_BYTES } else { 0 }
}

/// Whether storage or the service lacks something beyond the first block that is as old as the write-backs.
fn precede_first_block(file: &File) -> bool {
    let (dirty, write_backs, size) = (file.data.dirty(), &file.write_backs, file.base().size);
    let mut older = dirty.by_age().take_while(|(number, ..)| write_backs.reach(*number));
    older.any(|(.., start)| start >= BLOCK_BYTES)
        || dirty.start_above(BLOCK_BYTES).is_some_and(|start| start < BLOCK_BYTES)
        || file.data.in_flight().any(|flush| write_backs.reach(flush.number))
        // A smaller size cannot be committed without that block.
        || (BLOCK_BYTES..write_backs.length.min(file.length())).contains(&size)
}

/// Returns whether a flush that is due must wait. If so, the file is touched when it may go on.
pub(super) fn holds_flush(cx: &mut Requester<'_>, file: &mut File) -> bool {
    let (inode, now) = (file.inode(), cx.now());
    if !file.has_write_backs() {
        return false;
    }
    let is_awaited = file.syncs().iter().any(|sync| !matches!(sync.then, Then::Barrier));
    if cx.leases.is_held(inode) && file.open.has_writers() && !is_awaited {
        let until = *file.write_backs.held_until.get_or_insert(now + HOLD_MAX);
        if now < until {
            if file.set_timer(until) {
                cx.sink.timer_at(until, Timer::File(inode));
            }
            return true;
        }
    }
    // The other files' flushes may wait for a close, and so for this one.
    if file.write_backs.awaits_others && cx.closes.position_of(inode).is_none() {
        let leases = &cx.leases;
        file.write_backs.awaits_others = cx.barriers.holds_follower(inode, now, |other| leases.is_turn(other));
        return file.write_backs.awaits_others;
    }
    false
}

/// Ends a lease for whose hand-over a flush waits.
pub(in crate::ops) fn advance(cx: &mut Requester<'_>, files: &mut Files, mappings: &mut Mappings, inode: InodeId) {
    let Some(file) = files.get_mut(inode).filter(|file| file.write_backs.held_until.is_some()) else { return };
    if file.has_write_backs() {
        mappings::delay_recall(cx, files, mappings, inode);
    } else {
        file.write_backs.held_until = None;
    }
}
