//! The mount option `notify`: raises inotify and fanotify events for other hosts' changes (docs/design/notify.md).
//!
//! ```text
//! leader ──changes──▶ subscriber ──▶ Echoes (in the core) ──▶ host ──▶ performer ──system call──▶ kernel ──▶ stage
//! ```
//!
//! | module | job |
//! | --- | --- |
//! | `subscriber` | asks for the changes, and counts them |
//! | `host` | tells the core what the kernel has, and turns each echo into a script and a system call |
//! | `performer` | the thread that makes those calls |
//! | `anchor`, `hold` | its way into the file system, and how long it stays |
//! | `stage` | answers that thread's requests from the script |
//! | `delays` | holds back the replies to programs that an echo would disturb |
//! | `local` | the names that programs here have just changed |
//! | `newcomers` | the new directories that a program may be about to watch |
//! | `watches` | finds out whether this host has any watch on the file system |
//! | `threads` | recognizes that thread, and those of earlier workers |
//!
//! Invariant: no request of the performer gets past the stage, which cannot change the volume.

mod anchor;
mod delays;
mod hold;
mod host;
mod local;
mod newcomers;
mod performer;
mod stage;
mod subscriber;
mod threads;
mod watches;

pub(crate) use anchor::{Anchor, Route, path_of};
pub(crate) use stage::Stage;
pub(crate) use subscriber::{EchoMetrics, Parts, Subscription, subscribe};
