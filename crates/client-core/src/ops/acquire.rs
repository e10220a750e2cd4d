//! Chooses the write leases to ask for, from the calls that have waited for the service.

use super::requester::Requester;
use crate::lease::Wait;
use crate::namespace::{Found, Walk};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::lease::{BATCH_MAX, Rights, Scope};
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{FileKind, Mutation, Outcome, Query};
use holdfast_wire::open::Access;

/// The first removal in a row that waits for leases. A lease costs a release too, so it does not pay for fewer.
const REMOVALS_MIN: u32 = 3;

/// Whether the mount can get write leases on inodes, and has a use for them.
pub(super) fn is_possible(cx: &Requester<'_>) -> bool {
    let is_live = cx.session.is_live() && !cx.config.read_only && !cx.is_recovering();
    is_live && !cx.leases.covers(Scope::Volume, Rights::WRITE) && cx.metadata.cluster.has(Feature::WriteLeases)
}

/// A call on an inode waits for the service, which a write lease would have spared it.
pub(super) fn missed(cx: &mut Requester<'_>, inode: InodeId) {
    if is_possible(cx) && cx.demand.waited(inode, Wait::Unleased, cx.sink.now()) >= 2 {
        cx.demand.want([inode]);
    }
}

/// The service has answered a request. Asks for what would have let the mount answer it.
pub(super) fn follow_demand(cx: &mut Requester<'_>, request: &Request, outcome: Option<&Outcome>) {
    match (request, outcome) {
        // An answer that was not cached shows that other hosts change the directory.
        (Request::Query(Query::Lookup { parent, name }), _) if cx.names.entry(*parent, name) != Found::Unknown => {
            cx.demand.waited(*parent, Wait::Unlisted, cx.sink.now());
        }
        _ if !is_possible(cx) => {}
        (Request::Mutate(Mutation::Open { inode, access: Access::Write }), Some(_)) => missed(cx, *inode),
        _ if cx.config.async_ops_max == 0 => {}
        (Request::Mutate(Mutation::Create { parent, .. }), Some(Outcome::Created { attributes, new: true, .. })) => {
            missed(cx, *parent);
            cx.demand.want((attributes.kind == FileKind::Directory).then_some(attributes.inode));
        }
        (
            Request::Mutate(
                Mutation::Unlink { parent, .. }
                | Mutation::RemoveDirectory { parent, .. }
                | Mutation::RemoveFoundDirectory { parent, .. },
            ),
            Some(_),
        ) => missed(cx, *parent),
        (Request::Mutate(Mutation::Rename { from_parent, to_parent, .. }), Some(_)) => {
            missed(cx, *from_parent);
            if to_parent != from_parent {
                missed(cx, *to_parent);
            }
        }
        _ => {}
    }
}

/// A call is about to remove or move a name. After a few in a row that lacked a lease, asks for the directory, the
/// inode and ever more of its siblings, and then of the tree that is being listed, as by `rm -r`. Returns whether the
/// call should wait for them, which costs one commit for all.
pub(super) fn awaits_for_removal(cx: &mut Requester<'_>, walk: &Walk, directory: InodeId, name: &FileName) -> bool {
    let is_able = is_possible(cx) && cx.config.async_ops_max > 0;
    let Some(inode) = is_able.then(|| cx.names.entry(directory, name).inode()).flatten() else { return false };
    let now = cx.sink.now();
    let lacking: Vec<_> = [directory, inode].into_iter().filter(|of| !cx.leases.has(*of, Rights::CHANGE)).collect();
    if lacking.is_empty() || lacking.iter().any(|of| cx.demand.is_paused(*of, Wait::Unleased, now)) {
        return false;
    }
    if !cx.demand.is_paused(inode, Wait::Removal, now) {
        let streak = cx.demand.waited(InodeId::ROOT, Wait::Removal, now);
        if streak < REMOVALS_MIN {
            return false;
        }
        // A call asks once, because the leases may be recalled before it can use them.
        cx.demand.pause(inode, Wait::Removal, now);
        let children = |of, from| cx.names.children(of, from).map(|(inode, _)| inode);
        let walked = walk.listed_with(directory, now).filter(|of| *of != directory && cx.names.is_complete(*of));
        let walked = walked.flat_map(|of| std::iter::once(of).chain(children(of, None)));
        let siblings = children(directory, Some(name)).chain(walked).take(4 * BATCH_MAX);
        let is_new =
            |inode: &InodeId| cx.leases.get(*inode).is_none() && !cx.demand.is_paused(*inode, Wait::Unleased, now);
        let siblings: Vec<InodeId> = siblings.filter(is_new).take(1 << (2 * (streak - 1).min(5))).collect();
        cx.demand.want(lacking.iter().copied().chain(siblings));
    }
    lacking.iter().all(|of| cx.demand.is_pending(*of))
}
