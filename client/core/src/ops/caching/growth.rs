//! Passes on the changes that other hosts have made to the files that are open here.
//!
//! The kernel takes the position after an append from its own size, and a copy from that size and its pages, without a
//! request. So a mount with files in use on a shared volume keeps one request at the leader:
//! ```text
//! AwaitGrowth ──Grown──▶ Notice::Grown ──Input::Raised──▶ AwaitGrowth, which confirms
//! ```
//! Invariant: the mount confirms a size only after the shell has given it to the kernel. The other host's call waits
//! for that.

use crate::effect::{GrownFile, Notice};
use crate::file::{Files, GrowthWatch};
use crate::lease::Leases;
use crate::ops::state::purpose::SessionPurpose;
use crate::ops::state::requester::Requester;
use crate::sink::{Sink, Timer};
use holdfast_types::InodeId;
use holdfast_types::limits::LEASE_RENEWAL;
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{Outcome, Query};

/// Sends the next request, if one is due. A request stays after the last close, so that opens cost no message.
pub(in crate::ops) fn watch(cx: &mut Requester<'_>, files: &Files, growth: &mut GrowthWatch) {
    let is_possible = cx.config.expires_kernel_cache
        && cx.session.is_attached()
        && !cx.is_recovering()
        && cx.metadata.cluster.has_map();
    let has_files = files.is_opening_any() || files.iter().next().is_some();
    let is_needed = has_files && !cx.leases.covers(Scope::Volume, Rights::EXCLUDE_SESSIONS);
    if is_possible && let Some(seen) = growth.begin_request(is_needed) {
        cx.session_request(Request::Query(Query::AwaitGrowth { seen }), SessionPurpose::AwaitGrowth);
    }
}

pub(in crate::ops) fn on_answer(
    sink: &mut Sink,
    leases: &Leases,
    files: &Files,
    growth: &mut GrowthWatch,
    result: Result<Response, MetadataError>,
) {
    let Ok(Response::Outcome(Outcome::Grown(announced))) = result else {
        return sink.timer_in(LEASE_RENEWAL, Timer::AwaitGrowth);
    };
    let open: Vec<GrownFile> =
        announced.sizes.iter().filter_map(|(inode, size)| grown(leases, files, *inode, *size)).collect();
    growth.on_announced(announced.through);
    let event = announced.through.0;
    if open.is_empty() {
        growth.on_raised(event);
    } else {
        sink.notify(Notice::Grown { event, files: open });
    }
}

/// What the kernel is to learn of an announced size. Under a write lease, it learns every change from its own calls.
fn grown(leases: &Leases, files: &Files, inode: InodeId, size: u64) -> Option<GrownFile> {
    // The announcement may have overtaken the answer to an open.
    let may_be_open = files.is_open(inode) || files.is_opening_any();
    (may_be_open && leases.is_contended(inode)).then_some(GrownFile { inode, size })
}
