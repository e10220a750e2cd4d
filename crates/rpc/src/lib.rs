//! Connections between Holdfast's processes: requests with deadlines, cancellation and zero-copy payloads, ordered
//! one-way messages, mutual authentication, back-pressure and reconnection.
//!
//! One API over two transports ([`Transport`]): QUIC for control, and TCP with TLS 1.3 for data. A [`Server`] passes
//! incoming requests to a [`Handler`], and a [`Peer`] calls a server. Either end can call the other over an existing
//! connection ([`Link`]), which is how a server reaches a client that it cannot dial.
//!
//! The thread that sends a small frame also writes it to the socket, unless it holds a [`Cork`].
//!
//! Invariants:
//! * A request completes exactly once: with a response, a refusal, or an error that says whether it may have been
//!   executed ([`RpcError::may_have_executed`]).
//! * Frames of one connection are delivered in the order in which they were sent. Reconnection never repeats one.
//! * Every call has a deadline, every queue a size limit, and every connection an idle timeout.
//! * Both ends have proved their identity with a certificate before the first frame, which is a hello.
//! * A connection exists only between builds that have a protocol level in common.

mod admission;
mod bounds;
mod buffers;
mod build;
pub mod ca;
pub mod chunks;
mod connection;
#[cfg(test)]
mod contract;
mod cork;
mod delay;
mod dial;
mod directory;
mod endpoint;
mod error;
pub mod files;
mod handler;
mod identity;
mod kernel;
mod keyring;
mod lane;
mod listen;
mod local;
mod options;
mod peer;
mod port;
mod probe;
mod read_ahead;
mod reader;
pub mod renewal;
mod resolver;
pub mod retired;
pub mod retry;
mod role;
mod segments;
mod server;
mod shared;
pub mod signing_request;
mod stream;
mod table;
mod timers;
mod tls;
pub mod token;
mod vault;
mod writer;

pub use build::{set_commit, this_build};
pub use cork::{Cork, Flush};
pub use delay::{Delay, Stage};
pub use error::{CastError, IdentityError, Refusal};
pub use error::{ConnectError, RpcError};
pub use handler::{Handler, Incoming, Link, Responder};
pub use holdfast_wire::frame::TraceContext;
pub use identity::Identity;
pub use kernel::kernel_label;
pub use options::PeerOptions;
pub use peer::{Peer, Request};
pub use probe::{PROBE_PAUSE, Prober};
pub use resolver::{LOOKUP_MAX, look_up};
pub use role::{Expect, PeerIdentity, Role};
pub use server::{Server, ServerOptions};
pub use stream::{Address, Transport};
pub use table::Response;
pub use timers::{IDLE_BEAT, Timer, next_beat, shift_beats};
