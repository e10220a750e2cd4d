//! The progress of one call that preallocates space. Storage is asked for a few chunks at a time, in order.

use crate::call::CallId;
use crate::error::ClientError;
use crate::sink::Calls;
use holdfast_types::ChunkIndex;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::size::{Piece, pieces};
use holdfast_wire::chunk::ByteRange;

/// Requests in flight. By eye: enough to share the disks' syncs, and few enough to stop soon on a full pool.
const IN_FLIGHT_MAX: usize = 32;

pub(crate) struct Allocating {
    id: CallId,
    range: ByteRange,
    /// The first byte that storage was not asked for.
    next: u64,
    in_flight: usize,
    /// The blocks that did not count before this call.
    added: Vec<ByteRange>,
    /// The first byte that was refused, and why.
    failure: Option<(u64, ClientError)>,
}

impl Allocating {
    pub fn new(id: CallId, range: ByteRange) -> Self {
        Self { id, range, next: range.start, in_flight: 0, added: Vec::new(), failure: None }
    }

    pub fn id(&self) -> CallId {
        self.id
    }

    pub fn range(&self) -> ByteRange {
        self.range
    }

    /// The service has answered.
    pub fn on_counted(&mut self, added: Result<Vec<ByteRange>, ClientError>) {
        match added {
            Ok(added) => self.added = added,
            Err(error) => self.failure = Some((0, error)),
        }
    }

    /// Gives up the part of the range from `end`, which is the end of a block.
    pub fn stop_at(&mut self, end: u64) {
        self.range.end = self.range.end.min(end);
        self.next = self.next.min(end);
    }

    /// The next part to ask storage for. There is none once the call has failed or was interrupted.
    pub fn next_part(&mut self, calls: &Calls) -> Option<Piece> {
        let may_go = self.failure.is_none() && self.in_flight < IN_FLIGHT_MAX && calls.is_pending(self.id);
        let part = pieces(self.next, self.range.end - self.next).next().filter(|_| may_go)?;
        self.next += u64::from(part.length);
        self.in_flight += 1;
        Some(part)
    }

    pub fn on_answer(&mut self, index: ChunkIndex, result: Result<(), ClientError>) {
        self.in_flight -= 1;
        let start = index.0 * CHUNK_BYTES;
        if let Err(error) = result
            && self.failure.as_ref().is_none_or(|(first, _)| start < *first)
        {
            self.failure = Some((start, error));
        }
    }

    pub fn is_waiting(&self) -> bool {
        self.in_flight > 0
    }

    /// The blocks that were counted for this call, from the first that storage has not preallocated.
    pub fn unused(&self) -> Vec<ByteRange> {
        let from = self.failure.as_ref().map_or(self.next, |(first, _)| *first);
        let rest = ByteRange::new(from, u64::MAX).inner();
        self.added.iter().map(|range| range.within(rest)).filter(|range| !range.is_empty()).collect()
    }

    pub fn result(self) -> Result<(), ClientError> {
        self.failure.map_or(Ok(()), |(_, error)| Err(error))
    }
}
