//! Finds the chunks that hold data in a large range, so that the cost of zeroing it follows its data and not its
//! length.
//!
//! Each group is asked, and asked again if its answer was cut short. The mount writes nothing to the file meanwhile. A
//! chunk that another host fills after its group has answered keeps its bytes: that write is ordered after the zeroing.

use crate::call::{CallId, ZeroMode};
use crate::error::ClientError;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkIndex, Generation};
use holdfast_wire::chunk::ByteRange;
use std::collections::BTreeSet;

/// A call that zeroes a range.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Zeroing {
    pub id: CallId,
    pub offset: u64,
    pub length: u64,
    pub mode: ZeroMode,
    /// The file is contended. A range that passes its end needs the reservation that holds other hosts' appends back.
    pub needs_end: bool,
    /// The file's size when that reservation was last asked for.
    pub asked_at: Option<u64>,
}

/// A question to one group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Question {
    /// A chunk of the group, which names it.
    pub name: ChunkIndex,
    pub from: ChunkIndex,
    pub upto: ChunkIndex,
}

/// A group's answer.
pub(crate) struct Allocated {
    /// Where it has data.
    pub ranges: Vec<ByteRange>,
    /// The last chunk that the answer covers.
    pub through: ChunkIndex,
}

/// The survey of one range.
pub(crate) struct Survey {
    zeroing: Zeroing,
    generation: Generation,
    /// Groups that have not answered in full.
    open: usize,
    found: Result<BTreeSet<u64>, ClientError>,
}

impl Survey {
    /// Begins a survey of the chunks `first..=last`. Consecutive chunks lie in different groups.
    pub fn new(zeroing: Zeroing, generation: Generation, first: u64, last: u64, groups: u32) -> (Self, Vec<Question>) {
        let question = |name| Question { name: ChunkIndex(name), from: ChunkIndex(name), upto: ChunkIndex(last) };
        let questions: Vec<Question> = (first..=last).take(groups as usize).map(question).collect();
        (Self { zeroing, generation, open: questions.len(), found: Ok(BTreeSet::new()) }, questions)
    }

    /// The call that waits for it.
    pub fn id(&self) -> CallId {
        self.zeroing.id
    }

    /// The generation that is surveyed.
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Takes an answer. Returns the next question to the same group, if there is one.
    pub fn on_answer(&mut self, question: Question, answer: Result<Allocated, ClientError>) -> Option<Question> {
        match (answer, &mut self.found) {
            (_, Err(_)) => {}
            (Err(error), found) => *found = Err(error),
            (Ok(Allocated { ranges, through }), Ok(found)) => {
                found
                    .extend(ranges.iter().flat_map(|range| range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES)));
                if through < question.upto {
                    return Some(Question { from: ChunkIndex(through.0 + 1), ..question });
                }
            }
        }
        self.open -= 1;
        None
    }

    /// Whether every group has answered.
    pub fn is_complete(&self) -> bool {
        self.open == 0
    }

    /// The call, and the chunks that hold data.
    pub fn finish(self) -> (Zeroing, Result<BTreeSet<u64>, ClientError>) {
        (self.zeroing, self.found)
    }
}
