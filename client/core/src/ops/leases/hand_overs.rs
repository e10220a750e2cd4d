//! Has the shell take a file from the kernel before its lease ends.
//!
//! Invariant: no lease on a file with a writer is released before the shell has answered a hand-over. The kernel then has no
//! page of the file, and no system call is between two of its requests.

use crate::config::Config;
use crate::effect::Notice;
use crate::file::{Delay, DelayedRecall, File, Files, Mappings};
use crate::ops::state::context::Context;
use crate::ops::state::requester::Requester;
use crate::rpc::Cluster;
use crate::sink::{Timer, WaitFor};
use holdfast_types::{InodeId, Instant};
use holdfast_wire::level::Feature;
use std::time::Duration;

/// The hand-overs for the volume lease start again if calls wait for them, and none has ended for this long.
const VOLUME_PATIENCE: Duration = Duration::from_millis(500);

/// Whether the mount uses a file that it has open for writing only under a lease, and hands it over.
pub(crate) fn are_required(config: &Config, cluster: &Cluster) -> bool {
    is_configured(config) && cluster.has(Feature::FileTurns)
}

pub(super) fn is_configured(config: &Config) -> bool {
    config.hands_over_files && !config.client.exclusive && !config.read_only
}

pub(super) fn begin_hand_over(cx: &mut Requester<'_>, mappings: &mut Mappings, inode: InodeId) {
    let number = mappings.begin_hand_over(inode);
    cx.hurry_hand_over(inode);
    cx.sink.notify(Notice::HandOver { inode, number });
}

/// Returns whether it is the hand-over for which the file's lease waits.
pub(in crate::ops) fn on_handed_over(
    now: Instant,
    files: &mut Files,
    mappings: &mut Mappings,
    inode: InodeId,
    number: u64,
    has_waiters: bool,
) -> bool {
    let kind = Delay::HandOver(number);
    if mappings.delayed_recall(inode).is_some_and(|recall| recall.kind == kind)
        && let Some(file) = files.touch(inode)
    {
        mappings.set_delayed_recall(inode, Some(DelayedRecall { kind, is_written_back: true }));
        if let Some(progress_at) = &mut mappings.volume_progress_at {
            *progress_at = now;
        }
        if has_waiters {
            file.turn.contest();
        }
        return true;
    }
    false
}

/// Hands over the files that the drained volume lease covers. Returns whether that is done. It comes last, because a
/// file's calls then wait for the release.
pub(super) fn hand_over_volume(cx: &mut Context, files: &Files, mappings: &mut Mappings) -> bool {
    if !are_required(&cx.config, &cx.metadata.cluster) {
        return true;
    }
    let now = cx.now();
    if mappings.volume_progress_at.is_none() {
        mappings.volume_progress_at = Some(now);
        for inode in files.iter().filter(|file| file.open.has_writers()).map(File::inode) {
            begin_hand_over(&mut cx.requester(), mappings, inode);
        }
    }
    let is_written = |inode: &InodeId| files.get(*inode).is_some_and(|file| file.open.has_writers());
    let Some(awaited) = mappings.awaited().find(is_written) else { return true };
    // A write to one file may wait for a page of another, which is handed over already.
    if !cx.sink.calls.parked(&WaitFor::VolumeRelease).is_empty()
        && let Some(due) = mappings.volume_progress_at.map(|at| at + VOLUME_PATIENCE)
    {
        if now < due {
            cx.sink.timer_at(due, Timer::File(awaited));
        } else {
            mappings.volume_progress_at = None;
            cx.sink.calls.wake(&WaitFor::VolumeRelease);
        }
    }
    false
}
