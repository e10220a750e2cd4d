//! The `Take` queries that wait for the holders of their files. Clients repeat them to a new leader.
//!
//! ```text
//! Take ──each holder is heard or fenced──▶ logged, if that is news ──▶ answered as `GetAttributes`
//! ```

use super::context::VolumesContext;
use super::leases::Permit;
use super::leasing::Leasing;
use super::pending::{Purpose, TakeQuery};
use crate::command::VolumesCommand;
use crate::replies::Waiter;
use holdfast_wire::metadata::MetadataError;

/// The waiting queries, in order of arrival.
#[derive(Debug, Default)]
pub(super) struct TakeQueries {
    waits: Vec<TakeQuery>,
}

impl TakeQueries {
    pub(super) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        self.waits.iter().map(|query| query.waiter)
    }

    /// Returns the query if its session may go ahead. Otherwise it waits, or is refused.
    pub(super) fn admit(
        &mut self,
        cx: &mut VolumesContext<'_>,
        leasing: &mut Leasing,
        query: TakeQuery,
    ) -> Option<TakeQuery> {
        let TakeQuery { waiter, session, inode, is_logged, .. } = query;
        if !cx.is_open(waiter.asker) {
            return None;
        }
        if cx.liveness.is_leading()
            && let Err(error) = cx.session_state(session)
        {
            cx.refuse(waiter.asker, error);
            return None;
        }
        match leasing.with_leases(cx, |leases, view, out| leases.taking_arbiter(view).permit(session, inode, out)) {
            Permit::After(taking) if !is_logged => {
                // It is asked again afterwards, because a holder may resume ahead of this command.
                let command = VolumesCommand::of_takings(vec![taking]);
                cx.propose(Purpose::Take(Some(TakeQuery { is_logged: true, ..query })), command);
            }
            Permit::Now | Permit::After(_) => return Some(query),
            Permit::Wait if waiter.is_due(cx.now) => {
                let reason = "another host holds the file, and has not answered yet".into();
                cx.refuse(waiter.asker, MetadataError::Unavailable { reason });
            }
            Permit::Wait => self.waits.push(TakeQuery { is_logged: false, ..query }),
        }
        None
    }

    /// Takes the queries that may go ahead now.
    pub(super) fn advance(&mut self, cx: &mut VolumesContext<'_>, leasing: &mut Leasing) -> Vec<TakeQuery> {
        std::mem::take(&mut self.waits).into_iter().filter_map(|query| self.admit(cx, leasing, query)).collect()
    }
}
