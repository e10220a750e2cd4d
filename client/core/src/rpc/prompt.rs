//! Prompts a member to probe a primary that is late. Its members wait for nothing if it froze between two writes.
//!
//! A prompt is a question that only a primary answers. A member of any release refuses it, and a current one also
//! probes. It accuses nobody: the member reports only what its own probes show.

use crate::effect::Effect;
use crate::journal::SessionRecord;
use crate::payload::ChunkCall;
use crate::sink::Sink;
use holdfast_types::{ChunkIndex, Generation, GroupId, InodeId, Sequence, Term};
use holdfast_wire::chunk::{ChunkOp, ChunkRequest, Tracking};
use holdfast_wire::map::ClusterMap;
use std::collections::BTreeSet;
use std::time::Duration;

/// The timeout of a prompt. Its answer is ignored.
const ATTEMPT: Duration = Duration::from_secs(1);

/// Sends one prompt for each node that is the primary of one of the groups. A report removes a node from all its views.
pub(super) fn send(sink: &mut Sink, session: &SessionRecord, map: &ClusterMap, groups: &[GroupId]) {
    let mut primaries = BTreeSet::new();
    for (group, view) in groups.iter().filter_map(|group| Some((*group, map.view(*group)?))) {
        let others = view.in_sync.iter().filter(|member| **member != view.primary);
        let others: Vec<_> = others.filter_map(|member| map.nodes.get(&member.node)).collect();
        if others.is_empty() || !primaries.insert(view.primary.node) {
            continue;
        }
        // At random, because the mount may not reach every member.
        let node = *sink.prng().pick(&others);
        let volume = session.volume.family();
        let request = ChunkRequest {
            session: session.id,
            sequence: Sequence(0),
            floor: Sequence(0),
            map_min: session.map_min,
            term: Term(0),
            snapshot: session.volume.snapshot,
            group,
            epoch: view.epoch,
            tracking: Tracking::Untracked,
            ends: false,
            repeated: false,
            op: ChunkOp::Highest { volume, inode: InodeId::ROOT, generation: Generation(0), from: ChunkIndex(0) },
        };
        let mut call = ChunkCall::new(node.id, node.address.clone(), request, Vec::new());
        call.is_prompt = true;
        let ticket = sink.ticket();
        sink.emit(Effect::SendChunk { ticket, call, deadline: sink.now() + ATTEMPT });
    }
}
