//! Messages between actors, and the connections that carry them.
//!
//! Metadata servers exchange datagrams. All other traffic uses streams, which deliver without gaps: a stream that has
//! lost a message delivers nothing more. Only a straggler (`faults::stragglers`) arrives after its stream has
//! broken.

use bytes::Bytes;
use holdfast_sim::Actor;
use holdfast_types::ServerId;
use holdfast_wire::chunk::{ChunkAnswer, ChunkRequest};
use holdfast_wire::group::GroupMessage;
use holdfast_wire::metadata::{Answer, Envelope};
use holdfast_wire::peer::PeerMessage;
use std::collections::BTreeMap;
use std::time::Duration;

/// A message's content.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "moved a few times; boxes for the frequent small ones would cost more")]
pub(super) enum Body {
    /// Metadata server to metadata server. Either host may run a successor by the time that it arrives.
    Peer { from: ServerId, to: ServerId, message: PeerMessage },
    /// A request to a metadata server.
    Ask { call: u64, envelope: Box<Envelope>, patience: Duration },
    /// The reply to `Ask`.
    Answer { call: u64, answer: Box<Answer> },
    /// A request to a storage node.
    Chunk { call: u64, request: Box<ChunkRequest>, payload: Bytes, patience: Duration },
    /// The reply to `Chunk`.
    ChunkDone { call: u64, answer: ChunkAnswer, payload: Bytes },
    /// The caller gave up.
    Cancel { call: u64 },
    /// Storage node to storage node.
    Group { message: Box<GroupMessage>, payload: Bytes },
}

/// A message in flight.
#[derive(Clone, Debug)]
pub(super) struct Message {
    /// Connection and position; `None` for a datagram.
    pub(super) place: Option<(u64, u64)>,
    pub(super) body: Body,
}

/// How a receiver classifies a message by its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// The next message of its connection.
    Next,
    /// It belongs to a closed connection.
    Late,
    /// An earlier message was lost, which closes the connection.
    Gap(u64),
}

/// Both ends of all streams.
#[derive(Debug, Default)]
pub(super) struct Streams {
    connection_next: u64,
    outgoing: BTreeMap<(Actor, Actor), (u64, u64)>,
    incoming: BTreeMap<(Actor, Actor), (u64, u64)>,
}

/// The position that marks a closed connection.
const OVER: u64 = u64::MAX;

impl Streams {
    /// The connection and position of the next message. Opens a connection if there is none.
    pub(super) fn place(&mut self, from: Actor, to: Actor) -> (u64, u64) {
        let (connection, position) = self.outgoing.entry((from, to)).or_insert_with(|| {
            self.connection_next += 1;
            (self.connection_next, 0)
        });
        *position += 1;
        (*connection, *position - 1)
    }

    /// Classifies an arriving message.
    pub(super) fn arrive(&mut self, from: Actor, to: Actor, (connection, position): (u64, u64)) -> Arrival {
        let (current, expected) = self.incoming.entry((from, to)).or_default();
        if connection > *current {
            (*current, *expected) = (connection, 0);
        }
        if connection < *current || *expected == OVER {
            return Arrival::Late;
        }
        if position != *expected {
            *expected = OVER;
            return Arrival::Gap(connection);
        }
        *expected += 1;
        Arrival::Next
    }

    /// Closes the sender's connection. The next message opens a new one.
    pub(super) fn close(&mut self, from: Actor, to: Actor) {
        self.outgoing.remove(&(from, to));
    }

    /// Whether a sender still uses a connection.
    pub(super) fn is_open(&self, from: Actor, to: Actor, connection: u64) -> bool {
        self.outgoing.get(&(from, to)).is_some_and(|(open, _)| *open == connection)
    }

    /// Drops the connections of a crashed actor.
    pub(super) fn forget(&mut self, actor: Actor) {
        self.outgoing.retain(|(from, _), _| *from != actor);
        // The restarted process must not accept messages sent to this one.
        for ((_, to), (_, expected)) in &mut self.incoming {
            if *to == actor {
                *expected = OVER;
            }
        }
    }
}
