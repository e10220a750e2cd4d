//! The end of a session. Unless the mount resumes, the calls in flight fail and the dirty data is lost.

use super::{recover, resume};
use crate::call::Reply;
use crate::effect::{Expired, Notice};
use crate::error::{ClientError, End};
use crate::file::File;
use crate::journal::OverRecord;
use crate::lease::Phase;
use crate::ops::ordering::sync;
use crate::ops::state::mount::Mount;
use holdfast_wire::end_reason::EndReason;

pub(crate) fn session(mount: &mut Mount, end: End) {
    let Mount { cx, data, writes, sharing, .. } = mount;
    let reason = match end {
        End::Ended(reason) => reason,
        End::Refused(reason) if cx.resume.is_some() => EndReason::Other(format!("cannot resume: {reason}")),
        End::Refused(reason) => {
            cx.sink.fail_all(&ClientError::Refused { reason: reason.to_string() });
            reason
        }
    };
    if resume::is_possible(cx, &reason) {
        return resume::begin(mount, &reason);
    }
    let reason = reason.to_string();
    // The end may arrive as an event before the answer to `Detach`. Nothing was left to flush then.
    let unmounted = *cx.session.phase() == Phase::Detaching || cx.recovery.was_leaving();
    let error = ClientError::SessionOver { reason: reason.clone() };
    let lost_changes = cx.recovery.uncommitted().unwrap_or(cx.log.len());
    recover::restore(cx, data, sharing);
    let session = cx.session.id();
    let lost_bytes = data.files.iter().map(File::unsafe_bytes).sum();
    let lost = sync::lost_files(&cx.names, &mut data.files, cx.config.kernel_write_back);
    cx.sink.journal.end_session(&OverRecord { session, reason: reason.clone(), unmounted }, &lost);
    for id in cx.sink.calls.unmounts() {
        let error = if unmounted { writes.losses.for_unmount() } else { Some(error.clone()) };
        cx.sink.complete(id, error.map_or(Ok(Reply::Done), Err));
    }
    if !cx.config.block_when_over {
        cx.sink.fail_all(&error);
    }
    let old = mount.reset();
    let Mount { cx, .. } = mount;
    cx.session = old.cx.session;
    cx.log = old.cx.log;
    cx.log.clear();
    cx.session.end(session, reason.clone(), unmounted);
    cx.sink.expire(Expired::All);
    cx.sink.notify(Notice::SessionOver { reason, unmounted, lost_bytes, lost, lost_changes });
}
