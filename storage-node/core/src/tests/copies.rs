//! Copies: their rights, their fences, and their retries. The test plays the source's group.

use super::rig::{CHUNK, Rig, SESSION};
use crate::api::Input;
use crate::local::Change;
use bytes::Bytes;
use holdfast_types::checksum::piece_sums;
use holdfast_types::{ChunkKey, InodeId, NodeId, VolumeId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, Refusal};
use holdfast_wire::copy::{COPY_BYTES_MAX, SourceMessage};
use holdfast_wire::group::{GroupBody, GroupMessage};
use holdfast_wire::level::Level;

const SOURCE: ChunkKey = ChunkKey { inode: InodeId(3), ..CHUNK };

fn serving() -> Rig {
    let mut rig = Rig::serving(&[1, 2, 3], &[]);
    rig.map.feature_level = Level::NEWEST.0;
    rig.publish();
    rig
}

fn ask(rig: &mut Rig, source: ChunkKey, length: u32) -> u64 {
    rig.ask(rig.request(1, ChunkOp::Copy { chunk: CHUNK, offset: 10, source, source_offset: 0, length }))
}

/// Answers the oldest read of a source with `bytes`, and the checksums of `summed`.
fn answer(rig: &mut Rig, bytes: &'static [u8], summed: &[u8]) {
    let Input::Peer { message: read, .. } = rig.relayed.remove(0) else { panic!("no message") };
    let GroupBody::Source(source) = &read.body else { panic!("{read:?}") };
    let SourceMessage::Read { token, .. } = **source else { panic!("{read:?}") };
    let answer = SourceMessage::Answer { token, answer: ChunkAnswer::Data { sums: piece_sums(0, summed) } };
    let message = GroupMessage { body: GroupBody::Source(Box::new(answer)), ..read };
    rig.step(Input::Peer { from: NodeId(1), message, payload: Bytes::from_static(bytes) });
}

#[test]
fn a_copy_needs_the_right_to_write_one_volume_and_is_bounded() {
    let mut rig = serving();
    let foreign = ask(&mut rig, ChunkKey { volume: VolumeId(SOURCE.volume.0 + 1), ..SOURCE }, 4);
    let large = ask(&mut rig, SOURCE, COPY_BYTES_MAX + 1);
    rig.map.sessions.get_mut(&SESSION).expect("live").read_only = true;
    rig.publish();
    let read_only = ask(&mut rig, SOURCE, 4);
    for (id, refusal) in [(foreign, Refusal::Malformed), (large, Refusal::Malformed), (read_only, Refusal::Forbidden)] {
        assert_eq!(rig.answers[&id], ChunkAnswer::Refused(refusal));
    }
    assert!(rig.relayed.is_empty(), "a source was read");
}

#[test]
fn a_copy_writes_nothing_after_a_fence_a_timeout_or_a_wrong_checksum() {
    for case in ["fence", "timeout", "checksum"] {
        let mut rig = serving();
        let id = ask(&mut rig, SOURCE, 4);
        match case {
            "fence" => rig.end_session(),
            "timeout" => rig.tick(3000),
            _ => {}
        }
        answer(&mut rig, b"data", if case == "checksum" { b"date" } else { b"data" });
        let refusal = if case == "fence" { Refusal::SessionEnded } else { Refusal::SourceUnread };
        assert_eq!((&rig.answers[&id], rig.changes()), (&ChunkAnswer::Refused(refusal), 0), "{case}");
    }
}

#[test]
fn a_retry_that_reads_other_bytes_joins_the_first_attempt() {
    let mut rig = serving();
    ask(&mut rig, SOURCE, 4);
    ask(&mut rig, SOURCE, 4);
    answer(&mut rig, b"ol", b"ol");
    answer(&mut rig, b"next", b"next");
    assert_eq!(rig.changes(), 1);
    let (_, op) = rig.given.last().expect("given");
    assert!(matches!(&op.change, Change::Write { offset: 10, bytes, .. } if bytes[..] == *b"ol\0\0"), "{op:?}");
}
