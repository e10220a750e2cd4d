//! The safety guards of a primary, one by one. Random faults reach some of them too rarely, or never.

use super::rig::{CHUNK, Rig, SECOND_DISK, member, persisted, view};
use super::scenarios::G;
use crate::api::{Awaited, Input};
use crate::invariants::observe;
use crate::local::{Change, KeyRange, LocalCommand, LocalError, LocalOutcome, Made};
use bytes::Bytes;
use holdfast_types::checksum::crc32;
use holdfast_types::{
    ChunkIndex, ChunkKey, Epoch, GroupId, Incarnation, MemberId, NodeId, OpCount, OpNumber, SessionId, Term,
};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal, Tracking};
use holdfast_wire::group::{COMPARE_CHUNKS_MAX, Difference, GroupBody, GroupMessage};
use holdfast_wire::map::View;
use holdfast_wire::metadata::Request;

const ALL: [u64; 3] = [1, 2, 3];

fn is_done(rig: &Rig, id: u64) -> bool {
    matches!(rig.answers.get(&id), Some(ChunkAnswer::Done { .. }))
}

fn refusal(rig: &Rig, id: u64) -> &Refusal {
    let Some(ChunkAnswer::Refused(refusal)) = rig.answers.get(&id) else { panic!("{:?}", rig.answers.get(&id)) };
    refusal
}

/// Makes everything durable on one node.
fn persist(rig: &mut Rig, node: u64) {
    if node == 1 { rig.sync() } else { rig.acknowledge(node) }
}

fn is_read(command: &LocalCommand) -> bool {
    !matches!(command, LocalCommand::Apply(_))
}

fn number(epoch: u64, count: u64) -> OpNumber {
    OpNumber { epoch: Epoch(epoch), count: OpCount(count) }
}

#[test]
fn a_node_is_idle_only_without_pending_work() {
    let mut rig = Rig::serving(&[1], &[]);
    rig.map.min_in_sync = 1;
    rig.publish();
    rig.tick(50);
    assert!(rig.core.is_idle());
    let write = rig.ask(rig.writing(1));
    rig.tick(50);
    assert!(!rig.core.is_idle());
    rig.sync();
    assert!(is_done(&rig, write));
    rig.tick(50);
    assert!(rig.core.is_idle());
}

#[test]
fn a_change_is_acknowledged_only_once_every_member_holds_it() {
    for last in ALL {
        let mut rig = Rig::serving(&ALL, &[]);
        let write = rig.ask(rig.writing(1));
        for node in ALL.into_iter().filter(|node| *node != last) {
            persist(&mut rig, node);
        }
        assert!(!is_done(&rig, write), "node {last} lacks it");
        persist(&mut rig, last);
        assert!(is_done(&rig, write));
    }
}

#[test]
fn effects_name_their_request_and_the_member_that_lags() {
    let mut rig = Rig::serving(&ALL, &[]);
    let write = rig.ask(rig.writing(1));
    assert_eq!(rig.served, [write; 3], "the local disk and two members");
    rig.sync();
    rig.acknowledge(2);
    rig.enter(view(3, &[2, 1, 3], &[]));
    assert_eq!(rig.awaited, [Awaited::Members { lagging: Some(NodeId(3)) }]);
}

#[test]
fn an_answer_says_whether_the_disk_or_a_member_was_last() {
    for (order, awaited) in [([2, 3, 1], Awaited::Disk), ([2, 1, 3], Awaited::Members { lagging: None })] {
        let mut rig = Rig::serving(&ALL, &[]);
        rig.ask(rig.writing(1));
        for node in order {
            persist(&mut rig, node);
        }
        assert_eq!(rig.awaited, [awaited]);
    }
}

#[test]
fn a_lookup_names_no_request_that_waits_for_its_turn() {
    let retry = |rig: &Rig| ChunkRequest { tracking: Tracking::Contended, repeated: true, ..rig.writing(1) };
    let mut rig = Rig::serving(&ALL, &[]);
    let write = rig.ask(retry(&rig));
    assert_eq!(rig.served, [write]);

    let mut rig = Rig::new(view(2, &ALL, &[]));
    rig.sync();
    rig.ask(retry(&rig));
    rig.report(2);
    rig.report(3);
    assert!(rig.pending.iter().any(|(_, command)| matches!(command, LocalCommand::Contended { .. })));
    assert!(rig.served.is_empty(), "{:?}", rig.served);
}

#[test]
fn an_acknowledgement_of_another_epoch_incarnation_stream_or_sender_does_not_count() {
    let mut rig = Rig::serving(&ALL, &[]);
    let write = rig.ask(rig.writing(1));
    rig.sync();
    rig.acknowledge(2);
    let (stream, position) = rig.streamed(3).unwrap();
    let good = rig.message(3, persisted(stream, position));
    let restarted = |node| MemberId { incarnation: Incarnation(2), ..member(node) };
    for (sender, message) in [
        (3, GroupMessage { epoch: Epoch(1), ..good.clone() }),
        (3, GroupMessage { epoch: Epoch(3), ..good.clone() }),
        (3, GroupMessage { from: restarted(3), ..good.clone() }),
        (3, GroupMessage { to: restarted(1), ..good.clone() }),
        (3, GroupMessage { body: persisted(stream + 1, position), ..good.clone() }),
        (2, good.clone()),
    ] {
        rig.step(Input::Peer { from: NodeId(sender), message: message.clone(), payload: Bytes::new() });
        assert!(!is_done(&rig, write), "from node {sender}: {message:?}");
    }
    rig.deliver(good, b"");
    assert!(is_done(&rig, write));
}

#[test]
fn a_request_of_another_epoch_or_for_another_groups_chunk_is_refused() {
    let mut rig = Rig::serving(&ALL, &[]);
    for epoch in [Epoch(1), Epoch(3)] {
        let write = rig.ask(ChunkRequest { epoch, ..rig.writing(1) });
        assert!(matches!(refusal(&rig, write), Refusal::WrongEpoch { .. }));
    }
    rig.map.views.push(view(2, &ALL, &[]));
    rig.publish();
    let group = GroupId(1 - GroupId::of(CHUNK.volume, CHUNK.inode, CHUNK.index, 2).0);
    let write = rig.ask(ChunkRequest { group, ..rig.writing(1) });
    assert_eq!((refusal(&rig, write), rig.changes()), (&Refusal::Malformed, 0));
}

/// Another primary may have served in the epoch between.
#[test]
fn a_primary_that_missed_an_epoch_reconciles() {
    let mut rig = Rig::serving(&ALL, &[]);
    rig.enter(view(3, &ALL, &[]));
    assert!(rig.serves());
    rig.enter(view(5, &ALL, &[]));
    assert!(!rig.serves());
}

#[test]
fn a_duplicate_of_an_acknowledged_change_is_not_applied_again() {
    let mut rig = Rig::serving(&ALL, &[]);
    for _ in 0..2 {
        let write = rig.ask(rig.writing(1));
        for node in ALL {
            persist(&mut rig, node);
        }
        assert!(is_done(&rig, write));
        assert_eq!(rig.changes(), 1);
    }
}

/// The first attempt of a change arrives after its retry, so it is not flagged as repeated.
#[test]
fn a_contended_change_that_may_have_been_applied_is_looked_up_and_refused_if_unknown() {
    let mut rig = Rig::serving(&ALL, &[]);
    let first = ChunkRequest { tracking: Tracking::Contended, ..rig.writing(1) };
    for request in [ChunkRequest { repeated: true, ..first.clone() }, first] {
        let write = rig.ask(request);
        assert!(matches!(rig.pending[..], [(_, LocalCommand::Contended { .. })]), "{:?}", rig.pending);
        rig.finish_with(Ok(LocalOutcome::Contended { made: Made::Unknown }));
        assert_eq!((refusal(&rig, write), rig.changes()), (&Refusal::Unknown, 0));
    }
}

#[test]
fn a_queued_change_of_a_fenced_session_is_never_applied() {
    let mut rig = Rig::new(view(2, &ALL, &[]));
    let write = rig.ask(rig.writing(1));
    rig.end_session();
    rig.sync();
    for node in [2, 3] {
        rig.report(node);
    }
    assert!(rig.serves());
    assert_eq!((refusal(&rig, write), rig.changes()), (&Refusal::SessionEnded, 0));
}

#[test]
fn a_view_with_too_few_members_numbers_no_change() {
    let mut rig = Rig::serving(&[1], &[]);
    rig.ask(rig.writing(1));
    rig.sync();
    assert_eq!(rig.changes(), 0);
}

/// After a crash, the leader must find this disk newer than any former member's.
#[test]
fn a_view_with_too_few_members_serves_no_read_and_no_resync_before_its_mark_is_durable() {
    let mut shrunk = Rig::serving(&ALL, &[]);
    shrunk.enter(view(3, &[1], &[2]));
    for mut rig in [shrunk, Rig::new(view(3, &[1], &[2]))] {
        rig.finish(is_read);
        let read = rig.ask(rig.reading());
        rig.hear(2, GroupBody::Here);
        rig.tick(50);
        rig.finish(is_read);
        assert_eq!((rig.answers.get(&read), rig.streamed(2)), (None, None));
        rig.sync();
        assert!(matches!(rig.answers.get(&read), Some(ChunkAnswer::Data { .. })));
    }
}

#[test]
fn a_read_that_outlasts_contact_with_the_leader_is_not_answered_without_peers() {
    let mut rig = Rig::serving(&[1], &[]);
    let read = rig.ask(rig.reading());
    rig.now_ms += holdfast_wire::quorum::CONTACT_TTL.as_millis() as u64;
    rig.sync();
    assert_eq!(rig.answers.get(&read), None);
}

#[test]
fn a_read_in_flight_ends_with_its_epoch() {
    let mut rig = Rig::serving(&ALL, &[]);
    let read = rig.ask(rig.reading());
    rig.enter(view(3, &[1, 2], &[]));
    assert!(matches!(refusal(&rig, read), Refusal::WrongEpoch { .. }));
}

#[test]
fn a_read_waits_for_every_member_to_confirm_a_round_that_began_after_it() {
    let mut rig = Rig::serving(&ALL, &[]);
    rig.ask(rig.reading());
    rig.ask(rig.reading());
    rig.sync();
    for (node, round, answered) in [(2, 1, 0), (3, 1, 1), (2, 1, 1), (3, 2, 1), (2, 2, 2)] {
        rig.hear(node, GroupBody::Confirmed { round });
        assert_eq!(rig.answers.len(), answered, "after node {node} confirms round {round}");
    }
}

#[test]
fn only_a_leaseholders_data_read_skips_the_round() {
    let mut rig = Rig::serving(&ALL, &[]);
    let leased = ChunkRequest { term: Term(1), ..rig.reading() };
    rig.ask(ChunkRequest { session: SessionId::SERVICE, ..leased.clone() });
    rig.ask(ChunkRequest {
        op: ChunkOp::Highest {
            volume: CHUNK.volume,
            inode: CHUNK.inode,
            generation: CHUNK.generation,
            from: CHUNK.index,
        },
        ..leased.clone()
    });
    let read = rig.ask(leased);
    rig.sync();
    assert_eq!(rig.answers.keys().collect::<Vec<_>>(), [&read]);
}

#[test]
fn a_fence_and_the_settled_number_wait_for_all_operations_carried_into_a_new_epoch() {
    let mut rig = Rig::serving(&ALL, &[]);
    rig.ask(rig.writing(1));
    rig.ask(rig.writing(2));
    rig.end_session();
    let fence = rig.map.version;
    rig.enter(view(3, &[1, 2], &[]));
    rig.sync();
    let (stream, _) = rig.streamed(2).unwrap();
    for (position, passed) in [(1, false), (2, true)] {
        rig.hear(2, persisted(stream, position));
        assert_eq!(rig.core.acknowledged() >= fence, passed);
        assert_eq!(observe(&rig.core)[0].settled.epoch == Epoch(3), passed);
    }
}

/// `NoSpace` would promise that the first change left no trace, and only one disk is known to hold the second.
#[test]
fn carried_changes_stay_uncertain_if_the_last_members_disk_refuses_one() {
    let mut rig = Rig::serving(&ALL, &[]);
    let writes = [1, 2].map(|sequence| rig.ask(rig.writing(sequence)));
    rig.sync();
    rig.enter(view(3, &[1], &[]));
    rig.store.no_space = 1;
    rig.sync();
    for write in writes {
        assert!(matches!(refusal(&rig, write), Refusal::NotServing { .. }));
    }
}

#[test]
fn reconciliation_takes_the_current_report_of_every_member_in_sync_and_no_other() {
    let mut rig = Rig::new(view(2, &ALL, &[4]));
    rig.sync();
    let stream = rig.queried(2);
    let report = |stream, count| GroupBody::Report {
        stream,
        last: number(1, count),
        settled: number(1, count),
        changed: Vec::new(),
    };
    for (node, body) in [(2, report(stream, 5)), (3, report(stream + 1, 5)), (4, report(stream, 99))] {
        rig.hear(node, body);
        assert!(!rig.serves(), "after the report of node {node}");
    }
    rig.hear(3, report(stream, 7));
    assert!(rig.serves());
    let marks: Vec<_> = rig.given.iter().map(|(_, op)| (op.number, &op.change)).collect();
    assert_eq!(marks, [(number(2, 8), &Change::Mark)]);
}

/// A primary of nodes 1 and 2 that holds one block, cannot list its changes, and so compares everything.
fn comparing() -> Rig {
    let mut rig = Rig::new(view(2, &[1, 2], &[]));
    rig.fill();
    rig.finish_with(Err(LocalError::BadBlock));
    rig.report(2);
    rig.sync();
    rig
}

#[test]
fn reconciliation_ends_only_when_the_last_comparison_is_answered_and_its_copies_are_durable() {
    let mut rig = comparing();
    let GroupBody::Differences { stream, id, through, .. } = rig.differences(2, &[]) else { unreachable!() };
    assert_eq!(through, KeyRange::ALL.last);
    for (stream, id) in [(stream + 1, id), (stream, id - 1)] {
        rig.hear(2, GroupBody::Differences { stream, id, through, chunks: Vec::new() });
        assert!(!rig.serves(), "after a reply to comparison {id} of stream {stream}");
    }
    let absent = Difference { chunk: CHUNK, length: 0, sums: Vec::new(), contenders: Vec::new() };
    rig.hear(2, rig.differences(2, &[absent]));
    rig.tick(50);
    rig.sync();
    assert!(rig.streamed(2).is_some() && !rig.serves());
    rig.acknowledge(2);
    assert!(rig.serves());
}

#[test]
fn a_damaged_chunk_is_adopted_only_with_the_checksums_that_its_source_reported() {
    let theirs = [9; 4096];
    for (fetched, adopted) in [([8; 4096], 0), (theirs, 1)] {
        let mut rig = comparing();
        rig.store.damaged.insert((G, CHUNK, 0));
        let differs = Difference { chunk: CHUNK, length: 4096, sums: vec![crc32(&theirs)], contenders: Vec::new() };
        rig.hear(2, rig.differences(2, &[differs]));
        rig.tick(50);
        rig.sync();
        rig.answer_fetches(&fetched);
        assert_eq!(rig.changes(), adopted);
    }
}

/// A reconciling primary that has asked node 2 for its damaged block, because the chunk differs there.
fn unable_to_copy(theirs: Difference) -> Rig {
    let mut rig = comparing();
    rig.store.damaged.insert((G, CHUNK, 0));
    rig.hear(2, rig.differences(2, &[theirs]));
    rig.tick(50);
    rig.sync();
    rig
}

#[test]
fn a_damaged_chunk_that_its_source_lacks_is_deleted() {
    let mut rig = unable_to_copy(Difference { chunk: CHUNK, length: 0, sums: Vec::new(), contenders: Vec::new() });
    rig.answer_fetches(b"");
    assert_eq!(rig.given.last().map(|(_, op)| &op.change), Some(&Change::DeleteChunk { chunk: CHUNK }));
}

#[test]
fn a_late_reply_to_an_earlier_fetch_does_not_end_an_adoption() {
    let theirs = [9; 4096];
    let differs = Difference { chunk: CHUNK, length: 4096, sums: vec![crc32(&theirs)], contenders: Vec::new() };
    let mut rig = unable_to_copy(differs);
    let id = rig.last_to(2, |body| if let GroupBody::Fetch { id, .. } = body { Some(*id) } else { None }).unwrap();
    rig.sent.clear();
    // The first reply ends the verification, and the adoption begins.
    for _ in 0..2 {
        rig.hear(2, GroupBody::Fetched { id, chunk: CHUNK, blocks: Vec::new() });
    }
    assert_eq!(rig.changes(), 0);
    rig.answer_fetches(&theirs);
    assert_eq!(rig.changes(), 1);
}

/// As with a block that a version shares with an older one, reconciliation ends without having read it.
#[test]
fn the_retry_of_a_write_to_a_damaged_block_waits_for_its_repair() {
    let mut rig = Rig::serving(&[1, 2], &[]);
    rig.fill();
    rig.store.damaged.insert((G, CHUNK, 0));
    let write = rig.ask(rig.writing(1));
    rig.sync();
    rig.report(2);
    assert_eq!(refusal(&rig, write), &Refusal::BadBlock);
    let retry = rig.ask(rig.writing(1));
    rig.tick(50);
    rig.sync();
    assert_eq!(rig.changes(), 1, "the retry would overwrite the member's good block");
    rig.answer_fetches(&[7; 4096]);
    rig.sync();
    rig.acknowledge(2);
    assert!(is_done(&rig, retry) && rig.store.damaged.is_empty());
}

#[test]
fn a_syncing_member_that_has_not_announced_itself_is_told_of_the_epoch_once_a_second() {
    let mut rig = Rig::serving(&[1, 2], &[3]);
    let nudge = GroupBody::Idle { stream: 0, position: 0 };
    for (ms, nudges) in [(50, 1), (500, 1), (500, 2)] {
        rig.tick(ms);
        assert_eq!(rig.sent.iter().filter(|message| message.to == member(3) && message.body == nudge).count(), nudges);
    }
}

#[test]
fn a_resync_compares_more_chunks_than_one_comparison_holds() {
    let mut rig = Rig::serving(&[1, 2], &[3]);
    let chunks: Vec<ChunkKey> =
        (0..=COMPARE_CHUNKS_MAX as u64).map(|index| ChunkKey { index: ChunkIndex(index), ..CHUNK }).collect();
    rig.store.groups.entry(G).or_default().chunks.extend(chunks.iter().map(|chunk| (*chunk, vec![7])));
    rig.hear(3, GroupBody::Here);
    rig.tick(50);
    let mut compared = Vec::new();
    for _ in 0..2 {
        rig.sync();
        let digests = rig.last_to(3, |body| match body {
            GroupBody::Compare { chunks, .. } => Some(chunks.clone()),
            _ => None,
        });
        compared.extend(digests.unwrap().iter().map(|digest| digest.chunk));
        rig.hear(3, rig.differences(3, &[]));
    }
    assert_eq!(compared, chunks);
}

#[test]
fn a_resync_reads_a_chunk_only_after_its_changes_in_flight() {
    let mut rig = Rig::serving(&[1, 2], &[3]);
    rig.fill();
    rig.hear(3, GroupBody::Here);
    rig.tick(50);
    rig.sync();
    rig.ask(rig.writing(1));
    let absent = Difference { chunk: CHUNK, length: 0, sums: Vec::new(), contenders: Vec::new() };
    rig.hear(3, rig.differences(3, &[absent]));
    rig.tick(50);
    let reads = |rig: &Rig| rig.pending.iter().any(|(_, command)| is_read(command));
    assert!(!reads(&rig), "the copy would follow the write on the stream, and undo it");
    rig.finish(|command| !is_read(command));
    assert!(reads(&rig));
}

#[test]
fn a_syncing_member_is_dropped_once_its_backlog_exceeds_the_limit() {
    let mut rig = Rig::serving(&[1, 2], &[3]);
    // Each write has one byte.
    rig.core.config.limits.syncing_bytes = 2;
    rig.hear(3, GroupBody::Here);
    rig.tick(50);
    for (sequence, interrupted) in [(1, 0), (2, 0), (3, 1)] {
        rig.ask(rig.writing(sequence));
        rig.tick(50);
        assert_eq!(rig.core.counters().resyncs_interrupted, interrupted, "after write {sequence}");
    }
}

#[test]
fn a_promotion_is_requested_only_once_every_member_holds_the_mark_that_ends_the_resync() {
    for last in ALL {
        let mut rig = Rig::serving(&[1, 2], &[3]);
        rig.ask(rig.writing(1));
        for node in [1, 2] {
            persist(&mut rig, node);
        }
        rig.hear(3, GroupBody::Here);
        rig.tick(50);
        rig.sync();
        rig.hear(3, rig.differences(3, &[]));
        let is_promoted = |rig: &mut Rig| {
            // Commits wait for a syncing member for less than this.
            rig.tick(300);
            rig.asked.iter().any(|request| matches!(request, Request::Promote { .. }))
        };
        for node in ALL.into_iter().filter(|node| *node != last) {
            persist(&mut rig, node);
        }
        assert!(!is_promoted(&mut rig), "node {last} lacks the mark");
        persist(&mut rig, last);
        assert!(is_promoted(&mut rig));
    }
}

#[test]
fn a_failed_disk_stays_failed_in_later_views() {
    let mut rig = Rig::serving(&ALL, &[]);
    rig.ask(rig.writing(1));
    rig.finish_with(Err(LocalError::Failed));
    rig.enter(view(3, &ALL, &[]));
    let write = rig.ask(rig.writing(2));
    assert_eq!(refusal(&rig, write), &Refusal::Io);
}

#[test]
fn a_group_that_moves_to_another_disk_of_the_node_starts_afresh_there() {
    let mut rig = Rig::serving(&ALL, &[]);
    let write = rig.ask(rig.writing(1));
    let moved = MemberId { disk: SECOND_DISK, ..member(1) };
    rig.enter(View { syncing: vec![moved], ..view(3, &[2, 3], &[]) });
    assert!(!is_done(&rig, write));
    let held: Vec<_> = rig.core.held().groups.iter().map(|group| group.member).collect();
    assert_eq!(held, [member(1)], "the second disk must not claim the operations of the first");
}

#[test]
fn a_primary_whose_block_stays_damaged_after_its_repairs_asks_for_its_own_eviction() {
    let mut rig = Rig::serving(&[1, 2], &[]);
    rig.fill();
    let read = rig.ask(rig.reading());
    // Each verification finds the block intact, and each read fails.
    while let Some((_, command)) = rig.pending.first() {
        match command {
            LocalCommand::Read { .. } => rig.finish_with(Err(LocalError::BadBlock)),
            _ => rig.finish(|command| !matches!(command, LocalCommand::Read { .. })),
        }
    }
    let round = rig.last_to(2, |body| if let GroupBody::Confirm { round } = body { Some(*round) } else { None });
    rig.hear(2, GroupBody::Confirmed { round: round.unwrap() });
    rig.tick(50);
    assert_eq!(refusal(&rig, read), &Refusal::BadBlock);
    assert!(rig.asked.iter().any(|asked| matches!(asked, Request::Evict { member: gone, .. } if *gone == member(1))));
}
