//! Tests the replication rules of docs/design/storage.md in a small simulated cluster.

mod authority;
mod brake;
mod checks;
mod client;
mod copies;
mod discard;
mod exclusive;
mod given_up;
mod halts;
mod lost;
mod member;
mod member_reads;
mod neighbours;
mod one_replica;
mod pace;
mod partitions;
mod pieces;
mod primary;
mod random;
mod repairs;
mod rig;
mod scenarios;
mod shards;
mod slices;
mod store;
mod unresponsive;
mod world;

use holdfast_types::{ServerId, SessionId};
use holdfast_wire::chunk::{ChunkOp, ChunkRequest};
use holdfast_wire::credential::Caller;

/// The rightful sender of a request.
fn sender(request: &ChunkRequest) -> Caller {
    match request.session {
        SessionId::NONE if matches!(request.op, ChunkOp::TakeBack { .. }) => Caller::Admin,
        session if session.is_service() => Caller::Server(ServerId(1)),
        _ => Caller::Client,
    }
}
