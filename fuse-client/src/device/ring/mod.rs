//! FUSE over io_uring (Linux 6.14). The kernel has one queue per CPU, and gives a request to its caller's queue.
//!
//! ```text
//! kernel ◀── io_uring ──▶ relay thread (supervisor) ◀── shared memory, futexes ──▶ serving thread (worker)
//! ```
//! The worker submits no io_uring command. The kernel copies a request in the context of the thread that submitted the
//! fetch, and fails the request if that thread is being killed, even if another process has the ring open. Each reply
//! is also a fetch, so the supervisor submits both. A queue's two threads run on its CPU.
//!
//! * `queue`: the shared memory. `relay`: the supervisor's side. `server`: the worker's side.
//! * `host`: whether this host and process can use rings. `signals`: the interrupts that the kernel omits.
//!
//! `FORGET`, `INTERRUPT` and notifications still use `/dev/fuse`.
//!
//! Invariants:
//! * A request stays intact in shared memory until it is marked as answered. From then on the relay delivers the reply,
//!   with or without a worker.
//! * No notification overtakes an earlier reply ([`Rings::await_replies`]).

mod host;
mod queue;
mod relay;
mod server;
mod signals;

pub(crate) use host::queue_count;
pub(crate) use queue::Rings;
pub use queue::SlotId;
pub(crate) use relay::Relay;
pub(super) use server::{Server, fail, left};
