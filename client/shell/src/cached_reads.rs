//! Takes a mount's reads through its disk cache, between the core and the transport.
//!
//! Invariants:
//! * The core gets exactly one outcome for each request, as it would without the cache.
//! * The time of a lookup does not count against a request's timeout, so a slow cache makes no storage node look dead.

use crate::transport::{ChunkSend, Outcome, Then, Transport};
use holdfast_cache::DiskCache;
use holdfast_client_core::disk_cache::{CachedRead, Reuse, Step};
use holdfast_client_core::{CacheUse, ChunkReply};
use holdfast_rpc::TraceContext;
use holdfast_types::{InodeId, Instant};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

/// A transport behind a disk cache.
#[derive(Clone)]
pub(crate) struct CachedReads {
    pub cache: Arc<DiskCache>,
    transport: Arc<dyn Transport>,
    runtime: Handle,
    reuse: Arc<Mutex<Reuse>>,
}

/// A read that the core waits for.
struct AwaitedRead {
    cache: CacheUse,
    wants_note: bool,
    timeout: Duration,
    trace: TraceContext,
    then: Then<ChunkReply>,
}

impl CachedReads {
    pub fn new(cache: Arc<DiskCache>, transport: Arc<dyn Transport>, runtime: Handle) -> Self {
        Self { cache, transport, runtime, reuse: Arc::default() }
    }

    /// A program opens a file for reading, whose bytes may be in memory.
    pub fn on_open(&self, inode: InodeId, now: Instant) {
        let hits = self.reuse.lock().on_open(inode, now);
        if !hits.is_empty() {
            self.cache.note_hits(hits);
        }
    }

    /// Like [`Transport::chunks_then`]. The reads of one step leave together, so that they can share an envelope.
    pub fn send(&self, sends: Vec<ChunkSend>) {
        let mut direct = Vec::new();
        let mut lookups = Vec::new();
        for send in sends {
            match CachedRead::of(&send.call).zip(send.call.cache) {
                Some((read, cache)) => {
                    let ChunkSend { timeout, trace, then, .. } = send;
                    lookups.push(
                        self.clone().look_up(read, AwaitedRead { cache, wants_note: false, timeout, trace, then }),
                    );
                }
                None => direct.push(send),
            }
        }
        self.transport.chunks_then(&self.runtime, direct);
        if !lookups.is_empty() {
            let Self { transport, runtime, .. } = self.clone();
            self.runtime.spawn(async move {
                let sends = futures_util::future::join_all(lookups).await;
                transport.chunks_then(&runtime, sends);
            });
        }
    }

    async fn look_up(self, read: CachedRead, waiting: AwaitedRead) -> ChunkSend {
        let found = self.cache.look_up(waiting.cache, read.range()).await;
        let wants_note = found.as_ref().is_some_and(|found| found.wants_note);
        self.request(read.with(found.map(|found| found.cached)), AwaitedRead { wants_note, ..waiting })
    }

    fn request(self, read: CachedRead, waiting: AwaitedRead) -> ChunkSend {
        let (call, timeout, trace) = (read.call(), waiting.timeout, waiting.trace);
        ChunkSend { call, timeout, trace, then: Box::new(move |outcome| self.answered(read, waiting, outcome)) }
    }

    fn answered(self, read: CachedRead, waiting: AwaitedRead, outcome: Outcome<ChunkReply>) {
        let Outcome { result, delay, trouble } = outcome;
        let (chunk, ..) = read.range();
        let step = match result {
            Ok(reply) => read.on_reply(reply),
            Err(failure) => return (waiting.then)(Outcome { result: Err(failure), delay, trouble }),
        };
        let bytes = step.bytes();
        self.reuse.lock().on_read(waiting.cache, chunk);
        let reply = match step {
            Step::Hit(reply) => {
                self.cache.count_hit(bytes);
                if waiting.wants_note {
                    self.cache.note_hits(vec![(waiting.cache, chunk)]);
                }
                reply
            }
            Step::Miss(reply, fill) => {
                self.cache.count_miss(bytes);
                if let Some(fill) = fill {
                    self.cache.fill(waiting.cache, fill);
                }
                reply
            }
            Step::Other(reply) => reply,
            Step::Damaged(again) => {
                self.cache.count_damage();
                return self.transport.chunks_then(&self.runtime, vec![self.clone().request(*again, waiting)]);
            }
        };
        (waiting.then)(Outcome { result: Ok(reply), delay, trouble });
    }
}
