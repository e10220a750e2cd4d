//! What a sender packs, a node opens; and a node opens nothing else.

use crate::chunk::{ChunkOp, Refusal, Tracking};
use crate::envelope::*;
use holdfast_types::prng::Prng;
use holdfast_types::{
    ChunkIndex, ChunkKey, Epoch, Generation, GroupId, InodeId, MapVersion, Sequence, SessionId, SnapshotNumber, Term,
    VolumeId,
};

const CHUNK: ChunkKey = ChunkKey {
    volume: VolumeId(u64::MAX),
    inode: InodeId(u64::MAX),
    generation: Generation(u64::MAX),
    index: ChunkIndex(u64::MAX),
    born: SnapshotNumber(u64::MAX),
};

/// A write whose encoding is about as long as one can be.
fn write(group: u32, number: u64, bytes: usize) -> (Enclosed, Bytes) {
    let request = ChunkRequest {
        session: SessionId(u64::MAX),
        sequence: Sequence(u64::MAX - number),
        floor: Sequence(u64::MAX),
        map_min: MapVersion(u64::MAX),
        term: Term(u64::MAX),
        snapshot: SnapshotNumber(u64::MAX),
        group: GroupId(group),
        epoch: Epoch(1),
        tracking: Tracking::Untracked,
        ends: true,
        repeated: false,
        op: ChunkOp::Write { chunk: CHUNK, offset: 4095, sums: vec![u32::MAX; 17] },
    };
    let trace = TraceContext { trace: u128::MAX, span: number };
    (Enclosed::new(request, bytes, trace), vec![number as u8; bytes].into())
}

fn read(group: u32, bytes: usize) -> (Enclosed, Bytes) {
    let (mut enclosed, payload) = write(group, 0, 0);
    enclosed.request.op = ChunkOp::Read { chunk: CHUNK, offset: 0, length: bytes as u32 };
    (enclosed, payload)
}

fn seal(call: &[(Enclosed, Bytes)]) -> (Bytes, Bytes) {
    let requests = call.iter().map(|(enclosed, _)| enclosed.clone()).collect();
    let payloads: Vec<&[u8]> = call.iter().map(|(_, payload)| &payload[..]).collect();
    (codec::encode(&ChunkEnvelope { requests }), payloads.concat().into())
}

fn reopen(call: &[(Enclosed, Bytes)]) -> Result<Vec<(Enclosed, Bytes)>, EnvelopeError> {
    let (message, payload) = seal(call);
    open(&message, payload)
}

#[test]
fn packed_requests_come_out_of_their_envelopes_unchanged() {
    let mut items: Vec<_> = (0..200).map(|n| write(n as u32 % 2, n, n as usize)).collect();
    items.extend((200..220).map(|n| write(2, n, REQUEST_BYTES_MAX)));
    items.push(write(2, 220, REQUEST_BYTES_MAX + 1));
    let calls = pack(items, |(enclosed, _)| ((), enclosed));
    assert_eq!(calls.iter().map(Vec::len).collect::<Vec<_>>(), [64, 64, 36, 36, 16, 4, 1]);
    for call in &calls[..6] {
        assert!(reopen(call).unwrap() == *call);
    }
    assert_eq!(calls[1][0].0.trace(), TraceContext { trace: u128::MAX, span: 1 });
}

#[test]
fn an_envelope_that_breaks_a_rule_is_refused() {
    let claiming = |bytes| (write(0, 1, bytes).0, Bytes::from_static(b"four"));
    let cases = [
        ("empty", Vec::new()),
        ("too many", vec![write(0, 1, 1); REQUESTS_MAX + 1]),
        ("too many bytes", vec![write(0, 1, REQUEST_BYTES_MAX); 17]),
        ("a large write", vec![write(0, 1, REQUEST_BYTES_MAX + 1)]),
        ("a read among changes", vec![write(0, 0, 1), read(0, 1)]),
        ("a change among reads", vec![read(0, 1), write(0, 0, 1)]),
        ("a large read", vec![read(0, REQUEST_BYTES_MAX + 1)]),
        ("too many bytes read", vec![read(0, REQUEST_BYTES_MAX); 17]),
        ("two groups", vec![write(0, 0, 1), write(1, 1, 1)]),
        ("payload missing", vec![claiming(5)]),
        ("payload left over", vec![claiming(3)]),
    ];
    for (name, call) in cases {
        assert!(matches!(reopen(&call), Err(EnvelopeError::Rule(_))), "{name}");
    }
}

fn damage(prng: &mut Prng, message: &[u8]) -> Vec<u8> {
    let (mut message, at) = (message.to_vec(), prng.below(message.len() as u64) as usize);
    match prng.below(3) {
        0 => message.truncate(at),
        1 => message[at] ^= 1 << prng.below(8),
        _ => message[at] = prng.below(256) as u8,
    }
    message
}

#[test]
fn a_damaged_reply_to_reads_is_refused_or_divides_its_whole_payload() {
    let (mut prng, mut opened) = (Prng::new(1), 0);
    for _ in 0..5000 {
        let count = prng.between(1, 4) as usize;
        let data = |n| (ChunkAnswer::Data { sums: vec![u32::MAX] }, vec![n as u8; prng.below(200) as usize].into());
        let (message, payload) = seal_read_answers((0..count).map(data).collect());
        let Ok(found) = read_answers(&damage(&mut prng, &message), &payload, count) else { continue };
        opened += 1;
        assert_eq!((found.len(), seal_read_answers(found).1), (count, payload));
    }
    assert!((100..4500).contains(&opened), "{opened} were opened");
}

#[test]
fn a_damaged_envelope_is_refused_or_keeps_every_rule() {
    let (mut prng, mut opened) = (Prng::new(1), 0);
    for _ in 0..5000 {
        let (reads, count) = (prng.chance(1, 2), prng.between(1, 4));
        let request = |n, bytes| if reads { read(n as u32, bytes) } else { write(0, n, bytes) };
        let call: Vec<_> = (0..count).map(|n| request(n, prng.below(200) as usize)).collect();
        let (message, payload) = seal(&call);
        let Ok(found) = open(&damage(&mut prng, &message), payload.clone()) else { continue };
        opened += 1;
        assert_eq!(seal(&found).1, payload);
        assert!(found.iter().all(|(enclosed, part)| enclosed.payload_bytes() == part.len()));
        assert_eq!(pack(found, |(enclosed, _)| ((), enclosed)).len(), 1);
    }
    assert!((500..4500).contains(&opened), "{opened} were opened");
}

#[test]
fn a_reply_needs_one_answer_for_each_request() {
    let sent = vec![ChunkAnswer::Refused(Refusal::NoSpace), ChunkAnswer::Refused(Refusal::Damaged)];
    let message = codec::encode(&EnvelopeAnswer { answers: sent.clone() });
    assert_eq!(answers(&message, 2).unwrap(), sent);
    assert!(answers(&message, 1).is_err() && answers(&message, 3).is_err());
}

#[test]
fn reads_of_any_groups_share_an_envelope_while_their_answers_fit() {
    for (bytes, expected) in [(4096, &[64, 6][..]), (REQUEST_BYTES_MAX, &[16, 16, 16, 16, 6])] {
        let calls = pack((0..70).map(|group| read(group, bytes)).collect(), |(enclosed, _)| ((), enclosed));
        assert_eq!(calls.iter().map(Vec::len).collect::<Vec<_>>(), expected);
        assert!(calls.iter().all(|call| reopen(call).unwrap() == *call));
    }
}

#[test]
fn a_reply_to_reads_gives_each_answer_its_bytes() {
    let data = |bytes| (ChunkAnswer::Data { sums: vec![7] }, Bytes::from_static(bytes));
    let sent = vec![data(&b"one"[..]), (ChunkAnswer::Refused(Refusal::BadBlock), Bytes::new()), data(b"three")];
    let (message, payload) = seal_read_answers(sent.clone());
    assert_eq!(read_answers(&message, &payload, 3).unwrap(), sent);
    assert!(read_answers(&message, &payload, 2).is_err() && read_answers(&message, &payload[1..], 3).is_err());
}
