//! Bit rot on a disk at rest.

use crate::{Sim, replicas};
use holdfast_storage_core::local::ChunkSummary;
use holdfast_storage_server::chunk_store::BlockKey;
use holdfast_types::GroupId;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_wire::map::View;

impl Sim {
    /// Flips a bit in some blocks of a fully replicated group. Always picks the same node, so the other members keep
    /// good copies.
    pub(super) fn rot(&mut self) {
        let at = (self.seed % self.nodes.len() as u64) as usize;
        let whole = |view: &View| view.in_sync.len() == 3 && view.in_sync.iter().any(|m| m.node == self.nodes[at].id);
        let Some(map) = self.leaders_map() else { return };
        let groups =
            map.views.iter().enumerate().filter(|(_, view)| whole(view)).map(|(group, _)| GroupId(group as u32));
        let groups: Vec<GroupId> = groups.collect();
        let Some(process) = self.nodes[at].process.as_ref().filter(|_| !groups.is_empty()) else { return };
        let group = *self.prng.pick(&groups);
        let mut chunks = replicas::list(&process.store, group).unwrap_or_default();
        // Recently changed chunks are likely to change again.
        chunks.sort_by_key(|chunk| std::cmp::Reverse(chunk.number));
        let placed = |found: ChunkSummary| (found.chunk, process.store.places(group, &found.chunk));
        for (chunk, places) in chunks.into_iter().take(3).map(placed).collect::<Vec<_>>() {
            if places.is_empty() {
                continue;
            }
            let (block, within) = (self.prng.pick(&places).0, self.prng.below(BLOCK_BYTES));
            self.damage(at, (group, chunk, block), within);
        }
    }

    /// Loses a block in each group.
    pub(super) fn rot_everywhere(&mut self) {
        let Some(map) = self.leaders_map() else { return };
        map.groups().for_each(|(group, view)| self.rot_all_replicas(group, view));
    }

    /// Flips a bit on all running nodes, in a block of a group's last changed chunk.
    pub(crate) fn rot_all_replicas(&mut self, group: GroupId, view: &View) {
        let Some(process) = &self.nodes[view.primary.node.0 as usize - 1].process else { return };
        let chunks = replicas::list(&process.store, group).unwrap_or_default();
        let Some(ChunkSummary { chunk, .. }) = chunks.into_iter().max_by_key(|chunk| chunk.number) else { return };
        let places = process.store.places(group, &chunk);
        if !places.is_empty() {
            let (block, within) = (self.prng.pick(&places).0, self.prng.below(BLOCK_BYTES));
            (0..self.nodes.len()).for_each(|at| self.damage(at, (group, chunk, block), within));
        }
    }

    /// Flips a bit in a block, if the node runs and has it.
    pub(crate) fn damage(&mut self, at: usize, (group, chunk, block): BlockKey, within: u64) {
        let places = self.nodes[at].process.iter().flat_map(|process| process.store.places(group, &chunk));
        let Some((_, file, offset)) = places.into_iter().find(|place| place.0 == block) else { return };
        if self.nodes[at].disk.flip_bit(&file, offset + within).is_ok() {
            self.stats.damaged += 1;
            self.nodes[at].rotten.insert(replicas::rot_key(group, chunk));
            self.losses.injected.insert((replicas::rot_key(group, chunk), block));
            let text = || format!("block {block} of {chunk} in {group} is damaged on node {}", at + 1);
            self.world.trace().note(&[u64::from(block)], text);
        }
    }
}
