//! Building blocks of a deterministic, seeded simulation, generic over the type of its nodes.
//!
//! * [`world`]: an event queue in virtual time, with actors that crash, restart, pause and resume.
//! * [`clock`]: drifting clocks.
//! * [`network`]: links that delay, drop, duplicate and reorder messages, and partitions.
//! * [`faults`]: a nemesis that injects these faults at random, within a budget, and then heals them.
//! * [`history`] records clients' calls and results, and [`check`] checks them.
//! * [`trace`]: a hash of all events, to compare runs.
//!
//! The simulated disk is `holdfast_journal::MemoryDisk`, the simulated table `holdfast_store::MemoryTable`.
//!
//! A run is a pure function of its seed: it uses no real clock, thread or unordered map. A harness is a loop:
//!
//! ```
//! use holdfast_sim::{Clock, Event, World, WorldTime};
//! use std::time::Duration;
//!
//! let mut world: World<&str, ()> = World::new(7);
//! let (a, b) = (world.add_actor(Clock::exact()), world.add_actor(Clock::exact()));
//! world.after(a, Duration::from_millis(1), ());
//! let mut heard = Vec::new();
//! while let Some(event) = world.next(WorldTime::after_start(Duration::from_secs(1))) {
//!     match event {
//!         Event::Local { actor, payload: () } => world.send(actor, b, "ping"),
//!         Event::Message { to, message, .. } => heard.push((to, message)),
//!         Event::Broken { .. } | Event::Fault(_) => {}
//!     }
//! }
//! assert_eq!(heard, [(b, "ping")]);
//! ```

mod actor;
pub mod check;
pub mod clock;
mod fault;
pub mod faults;
pub mod history;
pub mod latency;
pub mod network;
pub mod trace;
pub mod world;

pub use clock::{Clock, WorldTime};
pub use faults::{Fault, FaultBudget, Nemesis};
pub use history::{CallId, History};
pub use latency::Latency;
pub use network::{LinkConfig, Network};
pub use trace::Trace;
pub use world::{Actor, Event, World};
