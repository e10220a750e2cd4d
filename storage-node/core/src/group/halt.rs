//! Confines a failed assertion to the replica in which it happened.
//!
//! ```text
//! any role ──panic──▶ halted ──a newer view──▶ the role that it gives, with new state
//!                       └──still listed after RESTART_AFTER──▶ the node restarts
//! ```
//! * A halted replica drops its role, answers no peer, and asks to leave its view. To the other members that is a lost
//!   connection, and each epoch begins with new role state anyway.
//! * Its pending operations are unknown, so its slice acknowledges no map until a newer view decides them.
//! * A panic in a halted replica, or outside all groups, stops the node.

use super::{Group, Halt, Role, halted};
use crate::api::Effect;
use crate::node_state::Ctx;
use holdfast_wire::metadata::Request;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

/// How long a halted replica waits for a newer view: several elections and requests. A group that cannot spare the
/// replica stalls for this long.
const RESTART_AFTER: Duration = Duration::from_secs(10);

impl Group {
    /// Runs one of this replica's handlers, and halts the replica if that panics.
    pub(crate) fn guard(&mut self, ctx: &mut Ctx<'_>, handle: impl FnOnce(&mut Self, &mut Ctx<'_>)) {
        match catch_unwind(AssertUnwindSafe(|| handle(self, ctx))) {
            Ok(()) => {}
            Err(panic) if self.is_halted() => resume_unwind(panic),
            Err(panic) => self.halt(ctx, message_of(&*panic)),
        }
    }

    pub(crate) fn is_halted(&self) -> bool {
        self.halt.is_some()
    }

    /// Trusts nothing of the role, which the panic may have left half changed.
    #[cold]
    fn halt(&mut self, ctx: &mut Ctx<'_>, reason: String) {
        let (group, disk) = self.replica();
        if !matches!(self.role, Role::Failed) {
            self.role = Role::Outside;
        }
        self.halt = Some(Halt { since: ctx.now, asked: None });
        self.base.end_era();
        self.checks = Default::default();
        ctx.node_state.discarding.remove(&(group, disk));
        ctx.node_state.counters.halts += 1;
        ctx.node_state.is_miscounted = true;
        ctx.effects.push(Effect::Halted { group, disk, reason });
        if self.base.view.has(self.base.me) && !matches!(self.role, Role::Failed) {
            ctx.node_state.halted.insert((group, disk));
            ctx.node_state.active.insert(group);
        }
        // A former replica has neither, and must leave those of the group's present replica alone.
        if !self.base.view.members().any(|member| member.node == self.base.me.node && member.disk != disk) {
            ctx.node_state.shared.release_resync_slot(group);
            ctx.node_state.fairness.forget(group);
            for id in ctx.node_state.requests_of(group) {
                ctx.refuse(id, halted());
            }
        }
    }

    /// Ends the halt, because the view or the disk has ended.
    pub(super) fn end_halt(&mut self, ctx: &mut Ctx<'_>) {
        if self.halt.take().is_some() {
            ctx.node_state.halted.remove(&self.replica());
        }
    }

    /// Handles a tick of a halted replica. Returns whether it needs the next one.
    pub(super) fn tick_halted(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let is_listed = ctx.node_state.halted.contains(&self.replica());
        let Some(halt) = self.halt.as_mut().filter(|_| is_listed) else { return false };
        if halt.asked.is_some_and(|asked| ctx.now.since(asked) < ctx.config.limits.ask_again) {
            return true;
        }
        halt.asked = Some(ctx.now);
        let group = self.base.group;
        let me = self.base.me;
        if ctx.now.since(halt.since) < RESTART_AFTER {
            ctx.ask_view(Request::Evict {
                group,
                epoch: self.base.view.epoch,
                member: me,
                reporter: me,
                silent: Vec::new(),
            });
        } else {
            ctx.effects.push(Effect::Restart { group });
        }
        true
    }
}

fn message_of(panic: &dyn Any) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("a panic").to_owned()
}
