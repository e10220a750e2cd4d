//! The leaders of several metadata shards trim chunks in one group.

use super::checks::{NOW, ask, chunk, core_with, finish, map, refusal, request, step};
use crate::{Effect, Input, Limits, StorageCore};
use bytes::Bytes;
use holdfast_types::{ChunkKey, InjectedBug, InjectedBugs, MapVersion, Sequence, ShardId, Term};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal};
use holdfast_wire::map::{ClusterMap, MapUpdate};
use holdfast_wire::service_terms::ServiceTerms;

/// A core whose map has the terms 5, 9 and 2 for the shards 1 to 3.
fn serving(bugs: InjectedBugs) -> StorageCore {
    let mut core = core_with(Limits::default(), bugs);
    let service_terms = ServiceTerms::from(Term(5)).with(ShardId(2), Term(9)).with(ShardId(3), Term(2));
    step(&mut core, Input::LeaderHeard { sent_at: NOW, version: MapVersion(0) });
    let effects = step(&mut core, Input::Map(MapUpdate::Full(ClusterMap { service_terms, ..map(1) }.into())));
    finish(&mut core, effects);
    core
}

/// The leader of shard `by` trims a chunk of a volume in shard `of`, with the request `count` of its term.
fn trim(core: &mut StorageCore, [by, of]: [u32; 2], term: u64, count: u64) -> Result<(), Refusal> {
    let chunk = ChunkKey { volume: ShardId(of).volume(chunk().volume), ..chunk() };
    let (session, sequence) = (ShardId(by).session(), Sequence(term << 32 | count));
    let cut = request(ChunkOp::Cut { chunk, length: 1 });
    let effects =
        ask(core, 1, ChunkRequest { session, sequence, floor: sequence, term: Term(term), ..cut }, Bytes::new());
    let effects = finish(core, effects);
    let is_done = |effect: &Effect| matches!(effect, Effect::Answer { answer: ChunkAnswer::Done { .. }, .. });
    if effects.iter().any(is_done) { Ok(()) } else { Err(refusal(&effects)) }
}

#[test]
fn each_shard_has_its_own_term_and_floor() {
    let mut core = serving(InjectedBugs::default());
    for (shard, term) in [(2, 9), (1, 5), (3, 2)] {
        assert_eq!(trim(&mut core, [shard; 2], term, 7), Ok(()), "shard {shard}");
    }
    for (shard, term) in [(2, 9), (1, 5), (3, 2)] {
        assert_eq!(trim(&mut core, [shard; 2], term, 6), Err(Refusal::StaleSequence), "shard {shard}");
    }
    assert_eq!(trim(&mut core, [2, 1], 9, 8), Err(Refusal::Forbidden));
}

#[test]
fn a_late_trim_of_another_shards_deposed_leader_is_refused() {
    assert_eq!(trim(&mut serving(InjectedBugs::default()), [2; 2], 8, 1), Err(Refusal::StaleSequence));
    assert_eq!(trim(&mut serving(InjectedBugs::of([InjectedBug::OneTermForAllShards])), [2; 2], 8, 1), Ok(()));
}
