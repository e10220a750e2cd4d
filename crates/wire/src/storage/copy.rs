//! The messages with which a primary reads the source of a [`crate::chunk::ChunkOp::Copy`]. Feature level 3.
//!
//! They travel as group messages, although the two nodes need not share a group. Each names its receiver's group.

use crate::chunk::{ChunkAnswer, ChunkRequest};
use crate::credential::Caller;
use holdfast_types::GroupId;
use serde::{Deserialize, Serialize};

/// The most bytes of one copy request. It bounds the memory that a request without a payload can take on a node.
pub const COPY_BYTES_MAX: u32 = 1 << 20;

/// A message about the source of a copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceMessage {
    /// To an in-sync member of the source's group, which treats the request as if the caller had sent it.
    Read {
        /// Chosen by the sender, and echoed in the answer.
        token: u64,
        /// The group that is copied to.
        target: GroupId,
        /// Who has asked for the copy.
        caller: Caller,
        /// A read, in the session of the copy.
        request: ChunkRequest,
    },
    /// The answer. Its bytes are the payload.
    Answer {
        /// As in the request.
        token: u64,
        /// `Data`, or a refusal.
        answer: ChunkAnswer,
    },
}
