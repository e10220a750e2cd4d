//! The leader's work on the list of volumes: it creates, changes, deletes and lists them, and forgets the purged ones.

use super::access::{self, credential_of, scope_of};
use super::pending::{Pending, Work};
use super::plan::{CatalogRead, Plan, Planned, Read, require_level, require_ready};
use crate::api::Caller;
use crate::cluster::context::ClusterContext;
use crate::cluster::deleted::retention::Retention;
use crate::cluster::nodes::{Nodes, growth};
use crate::cluster::parameters::NewVolume;
use crate::command::{AccessCommand, ClusterCommand};
use crate::requests::cluster::CatalogRequest;
use holdfast_types::VolumeId;
use holdfast_wire::credential::Scope;
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::pools::Placement;
use holdfast_wire::volume::check_new_volume_name;

/// Forgets the volumes whose shards have removed all of their contents, one at a time.
#[derive(Debug, Default)]
pub(super) struct Removals {
    /// The next drive looks for a volume whose removal is complete.
    is_due: bool,
}

impl Removals {
    pub(super) fn look_again(&mut self) {
        self.is_due = true;
    }

    pub(super) fn drive(&mut self, cx: &mut ClusterContext<'_>, pending: &mut Pending) {
        if std::mem::take(&mut self.is_due) && !pending.has(Work::VolumeGone) {
            let is_done = |volume: &VolumeId| cx.shards.is_dropped(*volume);
            let gone = cx.replica.machine.volumes.deleting().map(|row| row.record.id).find(is_done);
            if let Some(volume) = gone {
                pending.propose_work(cx, Work::VolumeGone, ClusterCommand::VolumeGone { volume });
            }
        }
    }
}

pub(super) fn plan(
    cx: &ClusterContext<'_>,
    nodes: &Nodes,
    retention: &Retention,
    from: Caller,
    request: CatalogRequest,
) -> Planned {
    let machine = &cx.replica.machine;
    let read = |read| Plan::Read(Read::Catalog(read));
    Ok(match request {
        CatalogRequest::Create { name, limits, open, labels, placement } => {
            if placement != Placement::default() {
                // A new leader's state may lack the pool.
                require_ready(cx, nodes)?;
            } else if matches!(scope_of(cx, from), Some(Scope::Node { .. })) {
                let by = credential_of(from);
                return access::plan_command(cx, AccessCommand::CreateNodeVolume { by, name, limits, open, labels });
            }
            let new = NewVolume { name: &name, limits, open, labels: &labels };
            Plan::Propose(growth::create_volume(nodes.liveness(cx), new, &placement)?)
        }
        CatalogRequest::SetOpenPolicy { name, open } => Plan::Propose(ClusterCommand::SetOpenPolicy { name, open }),
        CatalogRequest::Label { volume, version, labels } => {
            Plan::Propose(ClusterCommand::LabelVolume { volume, version, labels })
        }
        CatalogRequest::Limit { name, limits } => Plan::Propose(ClusterCommand::LimitVolume { name, limits }),
        CatalogRequest::Delete { name, seen } => Plan::Propose(retention.delete(cx, name, seen)?),
        CatalogRequest::Undelete { volume, name } => {
            // A volume of release 0.1.0 may get its old name back, even if a new volume may not have that name.
            let was = machine.deleted.rows().get(&volume).map(|row| &row.entry.record.name);
            if was != Some(&name) {
                check_new_volume_name(&name).map_err(|reason| MetadataError::Invalid { reason })?;
            }
            on_deleted(cx, ClusterCommand::UndeleteVolume { volume, name })?
        }
        CatalogRequest::Purge { volume } => on_deleted(cx, ClusterCommand::PurgeVolume { volume })?,
        CatalogRequest::SetRetention { seconds } => on_deleted(cx, ClusterCommand::SetRetention { seconds })?,
        CatalogRequest::Describe { name } => read(CatalogRead::Named(name)),
        CatalogRequest::DescribePage { after, limit } => {
            let scope = scope_of(cx, from).expect("its role was checked");
            read(CatalogRead::Page { after, limit, scope })
        }
        CatalogRequest::List => read(CatalogRead::All),
        CatalogRequest::ListDeleted { after } => read(CatalogRead::Deleted { after }),
    })
}

fn on_deleted(cx: &ClusterContext<'_>, command: ClusterCommand) -> Planned {
    require_level(cx)?;
    Ok(Plan::Propose(command))
}

/// Answers a confirmed read.
pub(super) fn answer(
    cx: &ClusterContext<'_>,
    retention: &Retention,
    read: CatalogRead,
) -> Result<Response, MetadataError> {
    let machine = &cx.replica.machine;
    Ok(match read {
        CatalogRead::All => {
            let used = machine.volumes.values().filter(|row| !row.deleting);
            Response::Volumes(used.map(|row| row.record.clone()).collect())
        }
        CatalogRead::Named(name) => match machine.described(&name) {
            Some(facts) => Response::VolumeFacts(vec![facts]),
            None => return Err(MetadataError::NoVolume { name }),
        },
        CatalogRead::Page { after, limit, scope } => {
            let is_seen = |volume| machine.credentials.reaches(&scope, volume);
            Response::VolumeFacts(machine.described_after(&after, limit, is_seen))
        }
        CatalogRead::Deleted { after } => Response::Deleted(retention.page(cx, after)),
    })
}
