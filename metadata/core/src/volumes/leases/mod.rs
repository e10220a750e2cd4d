//! Leases, as shard 1's leader manages them. The design is in `docs/design/leases.md`.
//!
//! [`LeaseManager`] reads the replicated state through a [`View`] and returns [`Decision`]s. It neither proposes nor
//! replies: `leasing.rs` does that. `conflicts.rs` says which rights a request conflicts with. [`LeaseTable`] says who
//! holds them, and has the one `grant`, `recall` and `release` for leases of every kind.
//!
//! Invariants:
//! * The leader recalls conflicting leases before it proposes a change, so no client serves stale data afterwards.
//! * It proposes no change of a file until the other sessions that hold it have answered or are fenced (`takings.rs`).
//! * If a holder has not acknowledged the end of its read leases, the change also waits for a grace period.
//! * From the proposal of a write lease or a delegation until it is applied, the leader proposes no other session's
//!   change of the inode.
//! * A request never waits for its own session's read lease: it names the inodes whose cache the client bypasses, and
//!   the session's renewals acknowledge the other recalls.
//! * While a session holds the volume lease, the leader looks up and recalls nothing. Another session attaches only
//!   after the release, and whatever was proposed before the release is applied before it.
//! * Write leases and delegations are in the log, so a new leader knows them. All state here is in memory.

mod changes;
mod conflicts;
mod cooldowns;
mod decision;
mod grants;
mod holds;
mod lapses;
mod manager;
mod overwrites;
mod queue;
mod searches;
mod table;
mod taking_arbiter;
pub(super) mod takings;
mod turns;
mod view;

pub(super) use changes::Change;
pub(super) use decision::{Decision, Decisions, Visibility};
#[cfg(test)]
pub(crate) use lapses::OPEN_REPORT_GRACE;
pub(super) use manager::{LeaseManager, OwnChange, RenewalRequest};
pub(super) use queue::{MutationId, MutationRequest, Sender, WaitingQuery};
pub(super) use table::{LeaseTable, Lifetime};
pub(super) use taking_arbiter::Permit;
pub(super) use view::{Place, View};
