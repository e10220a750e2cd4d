//! Who writes a frame and when: senders, corks, partial writes and full sockets.

use super::{ECHO, HOLD, LONG, Way, World, client_identity, contract, echo, run, server_identity, text, until};
use crate::bounds::Bounds;
use crate::reader::Reader;
use crate::shared::Shared;
use crate::writer::Writer;
use crate::{Cork, Request, RpcError, ServerOptions, TraceContext};
use bytes::Bytes;
use holdfast_types::limits::PAYLOAD_BYTES_MAX;
use holdfast_types::prng::Prng;
use parking_lot::Mutex;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::AsyncWrite;

contract!(
    a_sender_needs_no_other_thread,
    a_full_socket_keeps_every_senders_frames_whole_and_in_order,
    pieces_arrive_as_one_payload,
    a_link_does_not_keep_a_closed_socket_open,
    a_deadline_beyond_the_next_heartbeat_expires,
);

fn random(length: usize) -> Bytes {
    let mut bytes = vec![0; length];
    Prng::new(1).fill(&mut bytes);
    bytes.into()
}

fn request(kind: u16, message: Bytes, payload: Bytes) -> Request {
    Request { kind, message, payload, deadline: LONG, trace: TraceContext::default(), lane: None }
}

async fn a_sender_needs_no_other_thread(way: Way) {
    // quinn's own task sends the datagrams.
    if way == Way::Quic {
        return;
    }
    let world = World::start(way).await;
    let call_on_a_stopped_runtime = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
        let peer = runtime.block_on(async { world.peer() });
        runtime.block_on(echo(&peer, "connect")).expect("answered");
        peer.call_then(HOLD, text("x"), random(4096), LONG, drop);
        let arrived = until("it has arrived", || world.recorder.see(|seen| seen.held.len()) == 1);
        tokio::runtime::Handle::current().block_on(arrived);
    };
    tokio::task::spawn_blocking(call_on_a_stopped_runtime).await.expect("arrived");
}

async fn a_full_socket_keeps_every_senders_frames_whole_and_in_order(way: Way) {
    const SENDERS: usize = 3;
    const FRAMES: usize = 400;
    // The server stops reading after the first request that it holds.
    let world = World::start_with(way, ServerOptions { bytes_max: 0, ..ServerOptions::default() }).await;
    let peer = world.peer();
    let bytes = random(100_000);
    let payload = |sender: usize, n: usize| bytes.slice(sender + n..(sender + n + n * 7919 % 90_000 + 4096));
    echo(&peer, "connect").await.expect("answered");
    std::thread::scope(|scope| {
        for sender in 0..SENDERS {
            let peer = &peer;
            let payload = &payload;
            let send = move |n| peer.call_then(HOLD, text(&sender.to_string()), payload(sender, n), LONG, drop);
            scope.spawn(move || (0..FRAMES).for_each(send));
        }
    });
    assert!(peer.link().expect("connected").shared.has_work(), "56 MiB do not fit into a socket");
    let mut next = [0; SENDERS];
    while next != [FRAMES; SENDERS] {
        until("more is read", || world.recorder.see(|seen| !seen.held.is_empty())).await;
        let (request, _respond) = world.recorder.see(|seen| seen.held.remove(0));
        let sender = usize::from(request.message[0] - b'0');
        assert!(request.payload == payload(sender, next[sender]), "frame {} of sender {sender}", next[sender]);
        next[sender] += 1;
    }
    assert_eq!(world.recorder.see(|seen| seen.connected.len()), 1);
}

async fn pieces_arrive_as_one_payload(way: Way) {
    let world = World::start(way).await;
    let peer = world.peer();
    let whole = random(1 << 20);
    let call = async |first: Bytes, pieces: Vec<Bytes>| {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        peer.request_pieces_then(request(ECHO, text("m"), first), pieces, |answer| drop(sender.send(answer)));
        receiver.await.expect("called back")
    };
    for size in [1000, 9000, 300_000] {
        let pieces = whole[7..].chunks(size).map(|piece| whole.slice_ref(piece)).chain([Bytes::new()]).collect();
        assert!(call(whole.slice(..7), pieces).await.expect("answered").payload == whole, "pieces of {size}");
    }
    let too_many = vec![whole.clone(); PAYLOAD_BYTES_MAX as usize / whole.len() + 1];
    assert!(matches!(call(Bytes::new(), too_many).await, Err(RpcError::TooLarge(_))));
}

async fn a_link_does_not_keep_a_closed_socket_open(way: Way) {
    let world = World::start(way).await;
    let patient = crate::PeerOptions { idle_timeout: 2 * LONG, heartbeat: 2 * LONG, ..Default::default() };
    let peer = world.peer_with(patient);
    echo(&peer, "connect").await.expect("answered");
    let ours = peer.link().expect("connected");
    let theirs = world.recorder.see(|seen| seen.connected[0].1.clone());
    theirs.close();
    until("the client notices", || !ours.is_open()).await;
}

/// Such a call does not wake the timers.
async fn a_deadline_beyond_the_next_heartbeat_expires(way: Way) {
    let world = World::start(way).await;
    let heartbeat = Duration::from_millis(20);
    let peer = world.peer_with(crate::PeerOptions { heartbeat, ..Default::default() });
    echo(&peer, "connect").await.expect("answered");
    let error = peer.call(HOLD, text("x"), Bytes::new(), 3 * heartbeat).await.expect_err("held");
    assert!(matches!(error, RpcError::Deadline { .. }), "{error}");
}

/// A socket that accepts as many bytes as the test allows, and records each write.
#[derive(Clone, Default)]
struct Socket(Arc<Mutex<Script>>);

#[derive(Default)]
struct Script {
    room: usize,
    /// Fails the next write.
    error: Option<io::Error>,
    writes: Vec<Vec<u8>>,
    waker: Option<Waker>,
}

impl Socket {
    fn allow(&self, room: usize) {
        let mut script = self.0.lock();
        script.room = room;
        if let Some(waker) = script.waker.take() {
            waker.wake();
        }
    }

    /// The messages of the frames that have been written.
    async fn messages(&self) -> Vec<Bytes> {
        let bytes = self.0.lock().writes.concat();
        let mut reader = Reader::new(&bytes[..]);
        let mut messages = Vec::new();
        while let Ok(header) = reader.header(|| ()).await {
            messages.push(reader.bodies(&header, || ()).await.expect("a whole frame").0);
        }
        messages
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut script = self.0.lock();
        script.error.take().map_or(Ok(()), Err)?;
        let length = bytes.len().min(script.room);
        if length == 0 {
            script.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        script.room -= length;
        script.writes.push(bytes[..length].to_vec());
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// A connection over a scripted socket, and its task, which has lent out the writer.
fn scripted(room: usize) -> (Arc<Shared>, Socket, tokio::task::JoinHandle<io::Result<()>>) {
    let bounds = Bounds { bytes_max: 1 << 20, heartbeat: LONG, beat: LONG, idle_timeout: LONG };
    let socket = Socket::default();
    let shared = Shared::new(client_identity(), "script".into(), bounds, Shared::semaphore(&bounds), Arc::default());
    shared.up(server_identity().me(), server_identity().build(), None);
    socket.allow(room);
    let owner = shared.clone();
    let writer = Writer::new(Box::new(socket.clone()));
    let mut task = Box::pin(async move { owner.run_writer(writer).await });
    assert!(task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    (shared, socket, tokio::spawn(task))
}

fn cast(shared: &Shared, message: &str) {
    shared.cast(ECHO, text(message), text("payload"), TraceContext::default()).expect("queued");
}

#[tokio::test]
async fn corked_frames_leave_in_one_write_and_a_cork_holds_only_so_many() {
    let (shared, socket, _task) = scripted(usize::MAX);
    let outer = Cork::insert();
    cast(&shared, "a");
    let inner = Cork::insert();
    cast(&shared, "b");
    drop(inner);
    assert_eq!(socket.0.lock().writes.len(), 0);
    drop(outer);
    assert_eq!(socket.0.lock().writes.len(), 1);
    assert_eq!(socket.messages().await, ["a", "b"]);
    let _cork = Cork::insert();
    for _ in 0..100 {
        cast(&shared, "c");
    }
    assert_eq!(socket.0.lock().writes.len(), 1 + 3);
}

#[test]
fn a_write_can_stop_at_any_byte_and_shutdown_waits_for_the_rest() {
    run(async {
        for room in 0..220 {
            let (shared, socket, task) = scripted(room);
            for message in ["a", "b", "c"] {
                cast(&shared, message);
            }
            assert_eq!(socket.0.lock().writes.concat().len(), room);
            shared.drain();
            socket.allow(usize::MAX);
            task.await.expect("joined").expect("shut down");
            assert_eq!(socket.messages().await, ["a", "b", "c"], "stopped after {room} bytes");
        }
    });
}

#[test]
fn a_senders_failed_write_ends_the_connection() {
    run(async {
        let (shared, socket, task) = scripted(usize::MAX);
        socket.0.lock().error = Some(io::ErrorKind::BrokenPipe.into());
        cast(&shared, "a");
        cast(&shared, "b");
        shared.drain();
        assert_eq!(task.await.expect("joined").expect_err("failed").kind(), io::ErrorKind::BrokenPipe);
        assert!(socket.0.lock().writes.is_empty());
    });
}
