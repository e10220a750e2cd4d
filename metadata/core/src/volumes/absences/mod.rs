//! Decides whether a mount whose session was ended for silence may resume under a new one, by the rule in
//! `succession.rs`.
//!
//! ```text
//! ended for silence ──▶ absent ──its claim conflicts with no use since──▶ resumed
//!                          └──fenced by an administrator, or a day without a newer absence──▶ forgotten
//! ```
//! Invariants:
//! * While a volume has an absence, every change of an inode that the absent mount can know, every lease that allows one
//!   and every granted lock is recorded in the command that applies it. `takings.rs` adds the changes of bytes.
//! * The holder of the volume lease opens and locks locally, and reports that before it gives up the lease. A lease
//!   that ends without a report counts as a use of everything. So from feature level 6, a volume's only mount does not
//!   get that lease while an absent one has holds.
//! * Whatever no longer fits in the bounded tables counts as a conflict.
//! * An absence resumes at most once.
//! * From feature level 3, a mount that resumes with buffered changes stays watched until it has its write leases back
//!   (`replays.rs`) or has gone on without them.
//!
//! | module | owns |
//! | --- | --- |
//! | `register` | the absences, from a session's end until they are forgotten |
//! | `watch` | the record of what other sessions do on a volume that has absences |
//! | `uses` | which uses a mutation or a report stands for |
//! | `resumption` | the check of a claim, and its restoration under a new session |
//! | `awaited_replay` | the time between a resume and the write leases for its buffered changes |
//! | `kept` | how long the removed files of an absent mount stay |

mod awaited_replay;
mod kept;
mod register;
mod resumption;
mod rows;
mod uses;
mod watch;

pub(super) use awaited_replay::{may_replay, replay_granted};
pub(super) use kept::{forget_volume, release_kept};
pub(super) use register::{
    ended, forget, has_holder, may_resume, note_rollback, resumable, stop_sparing, with_unflushed,
};
pub(super) use resumption::Resumption;
pub(super) use uses::{mutated, reported};
pub(super) use watch::{is_watched, record, volume_lease_ended};
