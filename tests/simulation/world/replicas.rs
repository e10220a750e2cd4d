//! Checks disk contents: each disk by itself, and the members of a group against each other.

use super::Sim;
use super::node::DISK;
use holdfast_journal::MemoryDisk;
use holdfast_storage_core::local::{ChunkSummary, KeyRange, LocalCommand, LocalOutcome};
use holdfast_storage_server::chunk_store::ChunkStore;
use holdfast_types::{ChunkKey, GroupId, MemberId, SetId};
use holdfast_wire::map::{ClusterMap, View};
use std::collections::BTreeSet;

/// Chunks per list request.
const LIST_MAX: u32 = 10_000;
/// Scripts write only within this many bytes of either end of a chunk.
pub(super) const ENDS_BYTES: u32 = 64 << 10;

pub(super) fn list(store: &ChunkStore<MemoryDisk>, group: GroupId) -> Result<Vec<ChunkSummary>, String> {
    list_range(store, group, KeyRange::ALL)
}

pub(super) fn list_range(
    store: &ChunkStore<MemoryDisk>,
    group: GroupId,
    range: KeyRange,
) -> Result<Vec<ChunkSummary>, String> {
    match store.reader().serve(&LocalCommand::List { group, range, limit: LIST_MAX }) {
        Ok(LocalOutcome::Chunks { chunks }) => Ok(chunks),
        other => Err(format!("{group} cannot be listed: {other:?}")),
    }
}

/// Names all versions of a chunk, because any of them may share a damaged block.
pub(super) fn rot_key(group: GroupId, chunk: ChunkKey) -> (GroupId, ChunkKey) {
    (group, ChunkKey { born: Default::default(), ..chunk })
}

/// Checks every block against its checksum: no crash may leave a torn block. Skips chunks with injected damage.
pub(super) fn scrub(store: &ChunkStore<MemoryDisk>, rotten: &BTreeSet<(GroupId, ChunkKey)>) -> Result<(), String> {
    for state in store.groups() {
        for found in list(store, state.group)? {
            let (group, chunk) = (state.group, found.chunk);
            if rotten.contains(&rot_key(group, chunk)) {
                continue;
            }
            // Scripts write only to the two ends of a chunk.
            for offset in [0, found.length.saturating_sub(ENDS_BYTES)] {
                let read = LocalCommand::Read { group, chunk, offset, length: ENDS_BYTES };
                if let Err(error) = store.reader().serve(&read) {
                    return Err(format!("{chunk} of {group} from {offset}: {error}"));
                }
            }
        }
    }
    Ok(())
}

/// A member's chunk: key, length and digest.
type Held = (holdfast_types::ChunkKey, u32, u32);

impl Sim {
    /// The chunks on all running nodes, once for each replica.
    pub(super) fn stored_chunks(&self) -> impl Iterator<Item = ChunkSummary> {
        let stores = self.nodes.iter().flat_map(|node| &node.process).map(|process| &process.store);
        stores
            .flat_map(|store| store.groups().into_iter().flat_map(|state| list(store, state.group).unwrap_or_default()))
    }

    /// The cluster map on the leader of shard 0.
    pub(super) fn leaders_map(&self) -> Option<ClusterMap> {
        let leader = self.leader_of(0)?;
        self.servers[leader].process.as_ref().map(|process| process.core.map())
    }

    /// Leaves out the sets whose last volume the operator has deleted. The pool need not keep enough nodes for those.
    pub(super) fn groups_in_use<'a>(&'a self, map: &'a ClusterMap) -> impl Iterator<Item = (GroupId, &'a View)> {
        map.groups().filter(|(group, _)| {
            let Some(operator) = self.operator.as_ref().filter(|_| group.set() != SetId::DEFAULT) else { return true };
            operator.album.borrow().members.keys().any(|member| SetId::of(*member) == group.set())
        })
    }

    /// Describes a degraded group; `None` if all are fully replicated.
    pub(super) fn degraded(&self) -> Option<String> {
        let Some(map) = self.leaders_map() else { return Some("shard 0 has no leader".into()) };
        if map.views.len() != self.setup.groups as usize {
            return Some("the pool is not formed".into());
        }
        let lacking = self.groups_in_use(&map).find(|(group, view)| view.in_sync.len() < map.replicas_of(*group))?;
        Some(format!("{}: {:?}", lacking.0, lacking.1))
    }

    /// Checks that in-sync members hold the same chunks with the same checksums, and that only lost blocks are damaged.
    pub(super) fn check_replicas(&self) -> Result<(), String> {
        let map = self.leaders_map().ok_or("shard 0 has no leader")?;
        for (group, view) in self.groups_in_use(&map) {
            let mut first: Option<(MemberId, Vec<Held>)> = None;
            for member in &view.in_sync {
                let node = &self.nodes[member.node.0 as usize - 1];
                let Some(process) = node.process.as_ref().filter(|process| process.incarnation == member.incarnation)
                else {
                    return Err(format!("{group}: {member} is in sync but not running"));
                };
                debug_assert_eq!(member.disk, DISK, "one disk per node");
                let held = list(&process.store, group)?.into_iter().map(|c| (c.chunk, c.length, c.digest)).collect();
                match &first {
                    None => first = Some((*member, held)),
                    Some((other, have)) if *have != held => {
                        let differs =
                            have.iter().find(|c| !held.contains(c)).or(held.iter().find(|c| !have.contains(c)));
                        return Err(format!("{group}: {other} and {member} differ at {differs:?}"));
                    }
                    Some(_) => {}
                }
            }
        }
        for (at, node) in self.nodes.iter().enumerate() {
            if let Some(process) = &node.process {
                // A node's leftover chunks of groups that it has left are never scrubbed.
                let member = |group: GroupId| {
                    map.view(group).is_some_and(|view| view.in_sync.iter().any(|member| member.node == node.id))
                };
                let left = node.rotten.iter().filter(|(group, _)| !member(*group)).copied();
                let marked = super::losses::given_up(node).into_iter().map(|(chunk, _)| chunk);
                let left = left.chain(self.lost_chunks(at)).chain(marked).collect();
                scrub(&process.store, &left).map_err(|reason| format!("{} at the end: {reason}", node.id))?;
            }
        }
        Ok(())
    }
}
