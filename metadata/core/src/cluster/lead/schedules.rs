//! Decides on the requests about schedules and standbys.

use super::plan::{Plan, Planned, Read, require_feature};
use crate::cluster::context::ClusterContext;
use crate::cluster::credentials::uptime::Uptime;
use crate::cluster::schedules::runs::Now;
use crate::cluster::schedules::scheduling;
use crate::command::ClusterCommand;
use holdfast_wire::metadata::Response;
use holdfast_wire::scheduler::ScheduleRequest;

/// A change of a standby that fences its follower is answered only once the storage nodes enforce it.
pub(super) fn plan(cx: &ClusterContext<'_>, uptime: &mut Uptime, request: Box<ScheduleRequest>) -> Planned {
    if let Some(feature) = request.feature() {
        require_feature(cx, feature)?;
    }
    let uptime_ms = uptime.read(&cx.replica.machine.credentials, cx.clock.now());
    let Some(command) = scheduling::command(&cx.replica.machine, &request, uptime_ms) else {
        return Ok(Plan::Read(Read::Schedules(request)));
    };
    let command = ClusterCommand::Schedule(command);
    Ok(match &*request {
        ScheduleRequest::ChangeStandby { volume, change } if change.fences() => Plan::Enforce(command, vec![*volume]),
        _ => Plan::Propose(command),
    })
}

/// Answers a confirmed read.
pub(super) fn answer(cx: &ClusterContext<'_>, uptime: &mut Uptime, request: &ScheduleRequest) -> Response {
    let machine = &cx.replica.machine;
    let uptime_ms = uptime.read(&machine.credentials, cx.clock.now());
    scheduling::answer(machine, request, Now { uptime_ms, wall: cx.clock.stamp() })
}
