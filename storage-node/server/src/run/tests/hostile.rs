//! A mount that lies: requests of a valid session whose numbers are extreme.

use super::*;
use holdfast_types::prng::Prng;
use holdfast_wire::chunk::Tracking;
use holdfast_wire::group::KeyRange;

const EXTREMES: [u64; 12] =
    [0, 1, 4096, (4 << 20) - 1, 4 << 20, 0xffff_ffff, (1 << 41) - 1, 1 << 41, 1 << 42, 1 << 63, u64::MAX - 1, u64::MAX];

/// An operation on any inode but the one that [`chunk`] names.
fn operation(prng: &mut Prng) -> (ChunkOp, Bytes) {
    let kind = prng.below(15);
    let inode = InodeId(*prng.pick(&[3, u64::MAX]));
    let generation = Generation(*prng.pick(&[0, u64::MAX]));
    let born = *prng.pick(&[0, 0, u64::MAX]);
    let mut number = || *prng.pick(&EXTREMES);
    let volume = VolumeId(1);
    let from = ChunkIndex(number());
    let upto = ChunkIndex(number());
    let chunk = ChunkKey { volume, inode, generation, index: from, born: SnapshotNumber(born) };
    let offset = number() as u32;
    let length = number() as u32;
    let last = ChunkKey { index: upto, ..chunk };
    let op = match kind {
        0 | 1 => return (ChunkOp::Write { chunk, offset, sums: piece_sums(0, b"x") }, Bytes::from_static(b"x")),
        2 => ChunkOp::Zero { chunk, offset, length },
        3 => ChunkOp::Cut { chunk, length },
        4 => ChunkOp::Read { chunk, offset, length },
        5 => ChunkOp::Made { chunk, sequence: Sequence(number()) },
        6 if offset == 0 => ChunkOp::Delete { volume, inode, generation, from },
        6 => ChunkOp::Highest { volume, inode, generation, from },
        7 => ChunkOp::Allocated { volume, inode, generation, from, upto },
        8 | 9 => ChunkOp::Allocate { chunk, offset, length },
        10 => ChunkOp::Survey { range: KeyRange { first: chunk, last } },
        11 => ChunkOp::Collect { range: KeyRange { first: chunk, last } },
        12 => ChunkOp::List { range: KeyRange { first: chunk, last } },
        13 => ChunkOp::Copy { chunk, offset, source: last, source_offset: number() as u32, length },
        _ => ChunkOp::End { volume, inode, generation, from, session: SESSION },
    };
    (op, Bytes::new())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extreme_requests_are_answered_and_leave_other_files_alone() {
    let mut cluster = Cluster::start(1, 1).await;
    cluster.write(0, 0, vec![7; 100]).await;
    let (map_min, view, address) = cluster.metadata.primary(GroupId(0));
    let addresses = vec![address.parse().expect("an address")];
    let peer = Peer::new(cluster.client.clone(), Transport::Tls, addresses, None, PeerOptions::default());
    let mut prng = Prng::new(1);
    let mut served = 0;
    for sequence in u64::MAX - 2500..=u64::MAX {
        // The greatest sequence must carry a change.
        let valid = (ChunkOp::Cut { chunk: chunk(0), length: 50 }, Bytes::new());
        let (op, payload) = if sequence == u64::MAX { valid } else { operation(&mut prng) };
        let request = ChunkRequest {
            session: SESSION,
            sequence: Sequence(sequence),
            floor: Sequence(sequence),
            map_min,
            term: Term(*prng.pick(&EXTREMES)),
            snapshot: SnapshotNumber(*prng.pick(&[0, 0, u64::MAX])),
            group: GroupId(0),
            epoch: view.epoch,
            tracking: [Tracking::Contended, Tracking::Overwrite, Tracking::Untracked][prng.below(3) as usize],
            ends: prng.chance(1, 2),
            repeated: prng.chance(1, 4),
            op,
        };
        let response = peer.call(Kind::Chunk as u16, codec::encode(&request), payload, PATIENCE).await;
        let response = response.unwrap_or_else(|error| panic!("{request:?}: {error}"));
        let answer: ChunkAnswer = codec::decode(&response.message).expect("an answer");
        assert!(!format!("{answer:?}").contains("halted"), "{request:?} fails an assertion");
        served += u32::from(!matches!(answer, ChunkAnswer::Refused(_)));
    }
    assert!(served > 300, "only {served} requests got past the checks");
    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    assert_eq!(cluster.read(0, 0, 50).await, vec![7; 50]);
}
