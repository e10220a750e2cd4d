//! What a task of the operator can want of the simulator, and what it gets.

use crate::{Sim, task};
use bytes::Bytes;
use holdfast_client_core::{Call, ClientError, Reply};
use holdfast_sim::Actor;
use holdfast_wire::browsing::Browse;
use holdfast_wire::chunk::ChunkRequest;
use holdfast_wire::metadata::{Envelope, MetadataError, Response};
use std::time::Duration;

pub(super) enum Want {
    Sleep(Duration),
    /// The present moment, in the order of the clients' history.
    Order,
    /// Something that the task does to the simulator itself.
    Act(Box<dyn FnOnce(&mut Sim)>),
    /// One attempt of an administrator's request. It gets `Nothing` if it is unanswered.
    Ask {
        server: usize,
        envelope: Box<Envelope>,
    },
    /// One attempt of an administrator's request to a storage node.
    Chunk {
        node: usize,
        request: Box<ChunkRequest>,
        payload: Bytes,
    },
    /// The task's further mounts and calls are on this actor, which has a mount of its own.
    Host(Actor),
    /// A new mount in place of the operator's last one.
    Mount {
        name: String,
        read_only: bool,
        /// For a mover, its attempt.
        attempt: Option<u64>,
    },
    /// A browser in place of the operator's last mount.
    Browse(Browse),
    /// A call on that mount.
    Call(Call),
}

pub(super) enum Got {
    Nothing,
    Order(u64),
    Answer(Result<Response, MetadataError>),
    Reply(Result<Reply, ClientError>),
    /// A storage node has made the change.
    Done,
}

pub(super) type Port = task::Port<Want, Got>;
pub(super) type Task = task::Task<Want, Got>;
