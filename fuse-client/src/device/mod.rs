//! The FUSE kernel protocol. This layer makes no file system decisions.
//!
//! * `abi`: constants. `protocol`: requests and replies as values. `decode`, `encode`: their wire form.
//! * `transport`: the trait that carries messages. `channel`: its implementation on `/dev/fuse`.
//! * `session`: negotiation and the serving threads. `reply`: the obligation to reply. `notify`: notifications.
//! * `crew`: how many threads serve. `buffer`: what they read into.
//! * `dispatch`: the step from a request's bytes to the [`Service`].
//! * `arrivals`: the order of appends. `kernel`: system calls that need `unsafe`. `idmap`: the id mappings of mounts.
//!
//! We read the descriptor ourselves, because `fuser` 0.23 cannot carry the mount:
//! * Its `Session::from_fd` always waits for `INIT`, and reads into private buffers. So a new worker could not take over
//!   a live mount, whose `INIT` is long past and whose unanswered requests are in the previous worker's buffers.
//! * It does not mount `fuseblk`, and its mounting code and its structures of the protocol are private.
//!
//! All operations of Linux 6.18 (FUSE 7.45) are served, except these (`abi::op::UNSERVED`), which get `ENOSYS`:
//!
//! * `COPY_FILE_RANGE_64`: the kernel then sends `COPY_FILE_RANGE`, whose 32-bit count is enough.
//! * `IOCTL`: `chattr`, `lsattr`, `FIEMAP`, `FICLONE` and the like fail with `ENOTTY` or `EOPNOTSUPP`, as on any file
//!   system that lacks them.
//! * `POLL`: the kernel reports files as always ready.
//! * `BMAP`: sent only to `fuseblk` mounts. `FIBMAP` returns 0, and swap files are refused.
//! * `NOTIFY_REPLY`: the reply to `NOTIFY_RETRIEVE`, which we never send.
//! * `SETUPMAPPING`, `REMOVEMAPPING`: only for memory shared with a virtual machine (virtiofs).
//! * `CUSE_INIT`: only for character devices.
//!
//! `ACCESS` is decoded and the file system answers `ENOSYS`; with `default_permissions` the kernel never sends it. Only
//! `fuseblk` mounts get `DESTROY`. They get `SYNCFS` since Linux 6.18; plain mounts get it if the kernel offers
//! `HAS_SYNCFS`.
//!
//! [`Transport`] hides how bytes are carried. The file system sees only [`Service`], [`protocol`] and [`Reply`].
//!
//! Invariants:
//! * A reply uses the transport that its request arrived on, because the kernel looks for the request only there.
//! * A serving thread waits only for the next request, and before an append for the other threads. A panic is caught, and fails that request with `EIO`.

pub mod abi;
mod arrivals;
mod buffer;
mod channel;
mod crew;
pub mod decode;
mod dispatch;
pub mod encode;
pub(crate) mod idmap;
pub(crate) mod kernel;
mod notify;
pub mod protocol;
mod reply;
mod session;
#[cfg(test)]
mod tests;
mod transport;

pub use abi::REQUEST_BYTES_MAX;
pub use buffer::{BUFFER_BYTES, Received, RequestBuffer, WRITE_HEAD_BYTES};
pub use channel::{Channel, is_cut_off};
pub use crew::{READERS, THREADS_MAX, threads_for_host};
pub use dispatch::Keep;
pub use encode::{Answer, DirectoryBuffer};
pub use notify::{KernelCache, Notifier};
pub use protocol::{Caller, Entry, Listed, NewAttributes, OpenHints, Operation, Request};
pub use reply::{Reply, Sink};
pub use session::{
    CHANNELS, Caching, Negotiated, RequestLog, Servers, Session, SessionError, Unanswered, background_max, is_answered,
};
pub use transport::Transport;

/// The handler of the kernel's requests.
pub trait Service: Send + Sync + 'static {
    /// Serves one request. Replies at once from memory, or later from another thread. Never blocks.
    fn serve(&self, request: Request<'_>, reply: Reply);
}
