//! The worker's side of a queue: takes requests, dispatches them, and writes the replies.
//!
//! A request stays in its slot until it is answered, so it needs no record in the request log.

use super::queue::{Queue, Rings, SlotId};
use super::{host, signals};
use crate::device::abi::op;
use crate::device::decode::{self, Header};
use crate::device::dispatch::Dispatcher;
use crate::device::encode::{self, Answer, Encoded};
use crate::device::protocol::{Operation, Request};
use crate::device::reply::Sink;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A waiting request is checked for a missed signal after one to two of these periods.
const SIGNAL_CHECK: Duration = Duration::from_millis(100);

/// Called with a request's id once its reply will reach the kernel.
type Answered = Arc<dyn Fn(u64) + Send + Sync>;

/// The requests that the previous worker has taken and not answered.
pub fn left(rings: &Rings) -> Vec<(SlotId, Vec<u8>)> {
    let mut left = Vec::new();
    for queue in rings.queues() {
        // That worker may have died before it announced a reply.
        queue.announce_replies();
        left.extend(queue.taken().into_iter().map(|slot| (SlotId { cpu: queue.cpu(), slot }, queue.request(slot))));
    }
    left
}

/// Fails one of those requests.
pub fn fail(rings: &Rings, SlotId { cpu, slot }: SlotId, errno: Errno) {
    rings.queue(cpu).answer(slot, -errno.raw_os_error(), std::iter::empty());
}

/// The destination of one request's reply.
struct Slot {
    queue: Queue,
    slot: usize,
    answered: Answered,
}

impl Sink for Slot {
    fn send(&self, unique: u64, result: Result<Answer, Errno>) {
        let (error, Encoded { body, data }) = encode::result(result);
        self.queue.answer(self.slot, error, std::iter::once(&body[..]).chain(data.iter().map(|piece| &piece[..])));
        (self.answered)(unique);
    }
}

/// Discards replies.
struct Nowhere;

impl Sink for Nowhere {
    fn send(&self, _unique: u64, _result: Result<Answer, Errno>) {}
}

/// A request that was not answered at once.
struct Waiting {
    slot: usize,
    taken: u64,
    header: Header,
}

/// The state of one serving thread.
pub struct Server {
    queue: Queue,
    dispatcher: Dispatcher,
    answered: Answered,
    /// The requests of this period of [`SIGNAL_CHECK`], and of the one before.
    young: Vec<Waiting>,
    old: Vec<Waiting>,
}

impl Server {
    /// One server for each queue.
    pub fn all(rings: &Rings, dispatcher: &Dispatcher, answered: &Answered) -> Vec<Self> {
        let new = |queue| Self {
            queue,
            dispatcher: dispatcher.clone(),
            answered: answered.clone(),
            young: Vec::new(),
            old: Vec::new(),
        };
        rings.queues().map(new).collect()
    }

    /// The CPU whose requests it serves.
    pub fn cpu(&self) -> usize {
        self.queue.cpu()
    }

    /// Serves a request of the previous worker, if it is in this queue.
    pub fn resume(&mut self, SlotId { cpu, slot }: SlotId) {
        if cpu == self.cpu() {
            self.serve_one(slot);
        }
    }

    /// Serves requests until the relay ends.
    pub fn serve(mut self) {
        if let Err(error) = host::pin(self.cpu()) {
            tracing::warn!(%error, cpu = self.cpu(), "cannot bind a serving thread to its CPU");
        }
        let mut checked = Instant::now();
        loop {
            let is_watching = !self.young.is_empty() || !self.old.is_empty();
            let Some(slots) = self.queue.receive(is_watching.then_some(SIGNAL_CHECK)) else { return };
            if checked.elapsed() >= SIGNAL_CHECK {
                checked = Instant::now();
                self.check_signals();
            }
            slots.into_iter().for_each(|slot| self.serve_one(slot));
        }
    }

    fn serve_one(&mut self, slot: usize) {
        let (queue, dispatcher) = (&self.queue, &self.dispatcher);
        let (taken, header) = (queue.take(slot), queue.header(slot));
        let sink = Arc::new(Slot { queue: queue.clone(), slot, answered: self.answered.clone() });
        // The request is copied first, because the kernel reuses the slot right after the reply.
        if header.opcode == op::WRITE {
            let head = queue.head(slot);
            dispatcher.dispatch(&header, sink, || decode::write(&head, queue.payload(slot, &*dispatcher.keep)));
        } else {
            dispatcher.serve(&queue.request(slot), sink);
        }
        if queue.is_unanswered(slot, taken) {
            self.young.push(Waiting { slot, taken, header });
        }
    }

    fn check_signals(&mut self) {
        for Waiting { slot, taken, header } in std::mem::replace(&mut self.old, std::mem::take(&mut self.young)) {
            if self.queue.is_unanswered(slot, taken) && signals::is_interrupted(&header) {
                let Header { unique, inode, caller, .. } = header;
                let interrupt = Request { unique: 0, inode, caller, operation: Operation::Interrupt { unique } };
                self.dispatcher.dispatch(&Header { unique: 0, ..header }, Arc::new(Nowhere), || Ok(interrupt));
            }
        }
    }
}
