//! Decides on the requests about the hosts of `holdfast host`.

use super::plan::{Plan, Planned, Read, require_level, require_ready};
use super::upgrade;
use crate::cluster::context::ClusterContext;
use crate::cluster::hosts::host_contacts::HostContacts;
use crate::cluster::nodes::Nodes;
use crate::command::{ClusterCommand, HostCommand};
use holdfast_wire::hosts::HostRequest;
use holdfast_wire::level::{Feature, Level};
use holdfast_wire::metadata::Response;

pub(super) fn plan(
    cx: &ClusterContext<'_>,
    contacts: &mut HostContacts,
    nodes: &Nodes,
    request: HostRequest,
) -> Planned {
    require_ready(cx, nodes)?;
    let machine = &cx.replica.machine;
    if matches!(request, HostRequest::Begin) && machine.groups.is_empty() {
        let to = Level::LOWEST;
        return upgrade::plan(cx, nodes, to, |checked| ClusterCommand::Hosts(HostCommand::Begin { to, checked }));
    }
    require_level(cx)?;
    let command = match request {
        HostRequest::Begin => return Ok(Plan::Answer(Response::Done)),
        HostRequest::Read { registrar, silent } => return Ok(Plan::Read(Read::Roster { registrar, silent })),
        HostRequest::Heard { host } => {
            contacts.hear(machine, host, cx.clock.ticks());
            return Ok(Plan::Read(Read::RosterVersion));
        }
        HostRequest::Amend(amendment) => HostCommand::Amend(amendment),
        HostRequest::Issue { version, host, purpose } => HostCommand::Issue { version, host, purpose },
        HostRequest::MoveServer { server, address } => HostCommand::MoveServer { server, address },
        HostRequest::RecordKey(record) => {
            machine.level().require(Feature::RetiredKeys)?;
            HostCommand::RecordKey(record)
        }
    };
    Ok(Plan::Propose(ClusterCommand::Hosts(command)))
}
