//! The inode numbers that sessions have reserved, and whose creates are not committed.
//!
//! A file handle names an inode without its directory, so it can reach another host before the asynchronous create
//! reaches the leader. The leader does not know that directory. It therefore recalls the directories of the number's
//! owner, one after another, until the inode exists or the owner has none left in which it could be.
//!
//! Invariant: a session uses its numbers in ascending order. So the number of a removed inode causes no recall.
//!
//! This state is in the leader's memory. A mount reserves new numbers when it finds a new leader.

use super::context::VolumesContext;
use super::leases::{Change, Place};
use crate::machine::Output;
use crate::ops::find_inode;
use holdfast_types::{InodeId, SessionId};
use holdfast_wire::lease::Rights;
use holdfast_wire::metadata::Response;
use holdfast_wire::namespace::{FileKind, Outcome, Query};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// The most ranges of one session. A mount uses half of each or more, so these cover 8,192 uncommitted creates.
const RANGES_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct UnusedNumbers(BTreeMap<SessionId, VecDeque<Range<u64>>>);

impl UnusedNumbers {
    /// Follows a mutation that was just applied.
    pub(super) fn follow(
        &mut self,
        cx: &VolumesContext<'_>,
        session: SessionId,
        change: Option<&Change>,
        output: &Output,
    ) {
        match output.result {
            Ok(Response::Outcome(Outcome::Numbers { first, count })) if count > 0 => {
                // A mount gives up its numbers together with the volume lease.
                let row = cx.volumes.machine.sessions().get(&session);
                if row.is_some_and(|row| !row.lease.rights().has(Rights::EXCLUDE_SESSIONS)) {
                    self.reserved(session, first.0..first.0 + u64::from(count));
                }
            }
            Ok(Response::Outcome(Outcome::AsyncOps { .. })) => {
                if let Some(newest) = change.and_then(|change| change.written.iter().max()) {
                    self.used(session, *newest);
                }
            }
            _ => {}
        }
    }

    fn reserved(&mut self, session: SessionId, numbers: Range<u64>) {
        let ranges = self.0.entry(session).or_default();
        if ranges.len() == RANGES_MAX {
            ranges.pop_front();
        }
        ranges.push_back(numbers);
    }

    fn used(&mut self, session: SessionId, newest: InodeId) {
        let Some(ranges) = self.0.get_mut(&session) else { return };
        ranges.retain_mut(|range| {
            range.start = range.start.max(newest.0.saturating_add(1));
            range.start < range.end
        });
    }

    /// A directory in which another session may have created the inode that a query asks for.
    pub(super) fn query_blocker(&self, cx: &VolumesContext<'_>, session: SessionId, query: &Query) -> Option<Place> {
        let Query::GetAttributes { inode } = *query else { return None };
        let machine = &cx.volumes.machine;
        let volume = machine.sessions().get(&session)?.volume;
        // The query itself reports a table error.
        let kind = |inode| cx.look(|txn| find_inode(txn, volume, inode)).ok().map(|row| row.kind);
        if self.0.is_empty() || kind(inode).is_some() {
            return None;
        }
        let has_number =
            |other: SessionId| self.0.get(&other).is_some_and(|all| all.iter().any(|range| range.contains(&inode.0)));
        let (owner, _) = machine.sessions().of(volume).find(|(other, _)| *other != session && has_number(*other))?;
        let mut leases = machine.logged_leases().inodes_with(volume, Rights::CHANGE);
        let (directory, _) =
            leases.find(|(leased, holder)| *holder == owner && kind(*leased) == Some(FileKind::Directory))?;
        Some(Place { volume, inode: directory })
    }

    /// Forgets a session that is gone.
    pub(super) fn remove_session(&mut self, session: SessionId) {
        self.0.remove(&session);
    }
}
