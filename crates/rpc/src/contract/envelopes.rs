//! Chunk requests that share a call, against a storage node that the test plays.

use super::{LONG, client_identity, run, server_identity, text};
use crate::chunks::{self, Caller, Outgoing};
use crate::{
    Address, Delay, Handler, Incoming, Peer, PeerIdentity, PeerOptions, Refusal, Responder, RpcError, Server,
    ServerOptions, TraceContext, Transport,
};
use bytes::Bytes;
use holdfast_types::{
    ChunkIndex, ChunkKey, Epoch, Generation, GroupId, InodeId, MapVersion, Sequence, SessionId, SnapshotNumber, Term,
    VolumeId,
};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Tracking};
use holdfast_wire::codec;
use holdfast_wire::envelope::{self, Enclosed, EnvelopeAnswer};
use holdfast_wire::kind::Kind;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

#[test]
fn an_unsupported_envelope_falls_back_to_single_requests() {
    run(async {
        let mut node = Node::start().await;
        let outcomes = node.send([LONG * 10, LONG, LONG * 10]);
        node.next(Kind::ChunkEnvelope).await.1.refuse(Refusal::Unsupported);
        for number in 0..3 {
            let (incoming, respond) = node.next(Kind::Chunk).await;
            assert_eq!(codec::decode::<ChunkRequest>(&incoming.message).expect("a request"), write(number));
            assert_eq!(incoming.payload, payload(number));
            assert!(incoming.deadline <= Instant::now() + LONG, "it keeps the envelope's deadline");
            match number {
                1 => respond.refuse(Refusal::Unsupported),
                _ => respond.send(codec::encode(&answer(number)), Bytes::new()),
            }
        }
        let [first, second, third] = outcomes;
        assert_answered(first, 0).await;
        assert_answered(third, 2).await;
        let second = second.await.expect("an outcome");
        assert!(matches!(second, Outcome::Failed(RpcError::Refused { refusal: Refusal::Unsupported, .. })));
    });
}

#[test]
fn an_envelope_that_may_have_been_executed_is_not_sent_again() {
    run(async {
        let mut node = Node::start().await;
        let outcomes = node.send([LONG; 2]);
        drop(node.next(Kind::ChunkEnvelope).await);
        for outcome in outcomes {
            let outcome = outcome.await.expect("an outcome");
            assert!(matches!(outcome, Outcome::Failed(RpcError::Refused { refusal: Refusal::Abandoned, .. })));
        }
    });
}

#[test]
fn a_reply_with_the_wrong_number_of_answers_answers_no_request() {
    run(async {
        let mut node = Node::start().await;
        for count in [0, 2, 4] {
            let outcomes = node.send([LONG; 3]);
            node.next(Kind::ChunkEnvelope).await.1.send(answers(count), Bytes::new());
            for outcome in outcomes {
                let outcome = outcome.await.expect("an outcome");
                assert!(matches!(outcome, Outcome::Malformed), "{count} answers: {outcome:?}");
            }
        }
    });
}

#[test]
fn a_caller_that_gives_up_leaves_the_others_their_answers() {
    run(async {
        let mut node = Node::start().await;
        let [first, second, third] = node.send([LONG; 3]);
        let (incoming, respond) = node.next(Kind::ChunkEnvelope).await;
        let opened = envelope::open(&incoming.message, incoming.payload.clone()).expect("a valid envelope");
        let opened: Vec<_> = opened.into_iter().map(|(enclosed, payload)| (enclosed.request, payload)).collect();
        assert_eq!(opened, [0, 1, 2].map(|number| (write(number), payload(number))));
        drop(second);
        // Frames keep their order, so a cancellation would arrive before this request.
        let _later = node.send([LONG]);
        node.next(Kind::Chunk).await;
        assert!(!respond.cancelled());
        respond.send(answers(3), Bytes::new());
        assert_answered(first, 0).await;
        assert_answered(third, 2).await;
    });
}

#[test]
fn small_reads_share_a_connection_unless_a_large_one_holds_it_up() {
    run(async {
        let mut node = Node::start().await;
        let mut held = Vec::new();
        for length in [4096, 4096, 4096, 1 << 20, 4096, 4096] {
            node.read(length);
            held.push(node.next(Kind::Chunk).await.1);
        }
        let first = held[0].link().id();
        let is_on_first: Vec<bool> = held.iter().map(|call| call.link().id() == first).collect();
        assert_eq!(is_on_first, [true, true, true, true, false, false]);
        assert_eq!(held[4].link().id(), held[5].link().id());
    });
}

#[derive(Debug)]
enum Outcome {
    Answered(Sequence, ChunkAnswer),
    Malformed,
    Failed(RpcError),
}

/// A caller that gives up drops the receiver.
struct Waiter(oneshot::Sender<Outcome>);

impl Caller for Waiter {
    fn answered(self, request: &ChunkRequest, answer: ChunkAnswer, _: Bytes, _: Option<Delay>) {
        let _ = self.0.send(Outcome::Answered(request.sequence, answer));
    }

    fn malformed(self, _: &dyn std::error::Error) {
        let _ = self.0.send(Outcome::Malformed);
    }

    fn failed(callers: Vec<Self>, error: RpcError) {
        for caller in callers {
            let _ = caller.0.send(Outcome::Failed(error.clone()));
        }
    }
}

/// Hands each call to the test.
struct Forward(mpsc::UnboundedSender<(Incoming, Responder)>);

impl Handler for Forward {
    fn handle(&self, _: &PeerIdentity, request: Incoming, respond: Responder) {
        let _ = self.0.send((request, respond));
    }
}

/// A server on loopback, and up to three connections to it.
struct Node {
    peer: Peer,
    calls: mpsc::UnboundedReceiver<(Incoming, Responder)>,
    _server: Server,
}

impl Node {
    async fn start() -> Self {
        let (sender, calls) = mpsc::unbounded_channel();
        let any = "127.0.0.1:0".parse::<Address>().expect("an address");
        let handler = Arc::new(Forward(sender));
        let bound = Server::bind(Transport::Tls, &any, server_identity(), handler, ServerOptions::default()).await;
        let server = bound.expect("bound");
        let addresses = vec![server.local_address().clone()];
        let expected = Some(server_identity().me());
        let options = PeerOptions { lanes: 3, ..PeerOptions::default() };
        let peer = Peer::new(client_identity(), Transport::Tls, addresses, expected, options);
        Self { peer, calls, _server: server }
    }

    /// Sends writes with these timeouts in one call. They are numbered from 0.
    fn send<const N: usize>(&self, timeouts: [Duration; N]) -> [oneshot::Receiver<Outcome>; N] {
        let mut call = Vec::new();
        let outcomes = timeouts.map(|timeout| {
            let (number, (sender, outcome)) = (call.len() as u64, oneshot::channel());
            let enclosed = Enclosed::new(write(number), payload(number).len(), TraceContext::default());
            call.push(Outgoing { enclosed, pieces: vec![payload(number)], timeout, caller: Waiter(sender) });
            outcome
        });
        chunks::send(&self.peer, call);
        outcomes
    }

    fn read(&self, length: u32) {
        let mut request = write(0);
        let ChunkOp::Write { chunk, .. } = request.op else { unreachable!("it is a write") };
        request.op = ChunkOp::Read { chunk, offset: 0, length };
        let enclosed = Enclosed::new(request, 0, TraceContext::default());
        let caller = Waiter(oneshot::channel().0);
        chunks::send(&self.peer, [Outgoing { enclosed, pieces: Vec::new(), timeout: LONG, caller }]);
    }

    async fn next(&mut self, kind: Kind) -> (Incoming, Responder) {
        let call = self.calls.recv().await.expect("the server runs");
        assert_eq!(call.0.kind, kind as u16);
        call
    }
}

fn write(number: u64) -> ChunkRequest {
    let chunk = ChunkKey {
        volume: VolumeId(1),
        inode: InodeId(2),
        generation: Generation(1),
        index: ChunkIndex(number),
        born: SnapshotNumber(0),
    };
    ChunkRequest {
        session: SessionId(5),
        sequence: Sequence(number + 1),
        floor: Sequence(1),
        map_min: MapVersion(1),
        term: Term(1),
        snapshot: SnapshotNumber(0),
        group: GroupId(0),
        epoch: Epoch(1),
        tracking: Tracking::Untracked,
        ends: false,
        repeated: false,
        op: ChunkOp::Write { chunk, offset: 0, sums: vec![0] },
    }
}

fn payload(number: u64) -> Bytes {
    text(&format!("payload {number}"))
}

/// An answer that names its request.
fn answer(number: u64) -> ChunkAnswer {
    ChunkAnswer::End { end: number }
}

fn answers(count: u64) -> Bytes {
    codec::encode(&EnvelopeAnswer { answers: (0..count).map(answer).collect() })
}

async fn assert_answered(outcome: oneshot::Receiver<Outcome>, number: u64) {
    match outcome.await.expect("an outcome") {
        Outcome::Answered(sequence, got) => assert_eq!((sequence, got), (write(number).sequence, answer(number))),
        other => panic!("request {number}: {other:?}"),
    }
}
