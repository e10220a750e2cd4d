//! Decides which read leases come with an answer.

use super::changes::{Change, Changes};
use super::conflicts::ANY_WRITER;
use super::cooldowns::Cooldowns;
use super::decision::Decisions;
use super::table::LeaseTable;
use super::view::{Place, View};
use crate::machine::Output;
use crate::ops::{find_inode, policy};
use crate::tables::session::Phase;
use holdfast_types::{InjectedBug, InodeId, SessionId, check};
use holdfast_wire::lease::{Grant, Leased, Rights};
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::namespace::{FileKind, NamespaceError, Outcome, Query};
use holdfast_wire::open::OpenRule;
use std::collections::BTreeSet;

/// Chooses the read leases of one answer, and has the table grant them.
pub(crate) struct Grants<'a, 'd> {
    pub(super) table: &'a mut LeaseTable,
    pub(super) changes: &'a Changes,
    pub(super) cooldowns: &'a Cooldowns,
    pub(super) view: &'a View<'a>,
    pub(super) out: &'a mut Decisions<'d>,
}

impl Grants<'_, '_> {
    /// The leases for the answer to an applied mutation.
    pub(crate) fn for_change(&mut self, change: &Change, output: &Output) -> Option<Leased> {
        let Ok(Response::Outcome(outcome)) = &output.result else { return None };
        if check!("a repeated reply grants no lease", output.repeated) {
            return None;
        }
        let gone: Vec<InodeId> = outcome.attributes().filter(|a| a.links == 0).map(|a| a.inode).collect();
        for inode in &gone {
            self.table.remove_inode(Place { volume: change.volume, inode: *inode });
        }
        let shown = outcome.attributes().map(|attributes| attributes.inode);
        let all = change.inodes.iter().copied().chain(shown).filter(|inode| !gone.contains(inode)).collect();
        let opened = match outcome {
            // Only an open for reading brings the right to cache data.
            Outcome::Attributes { attributes } if change.inodes.is_empty() && change.written.is_empty() => {
                (attributes.kind == FileKind::File).then_some(attributes.inode)
            }
            _ => None,
        };
        // All or nothing: a part of a change is a state that never existed.
        self.for_inodes(change.by, all, opened).filter(|leased| leased.but.is_empty())
    }

    /// The leases for the answer to a query.
    pub(crate) fn for_query(
        &mut self,
        session: SessionId,
        query: &Query,
        answer: &Result<Response, MetadataError>,
    ) -> Option<Leased> {
        let outcome = match answer {
            Ok(Response::Outcome(outcome)) => Some(outcome),
            Err(MetadataError::Namespace(NamespaceError::NotFound | NamespaceError::NoAttribute)) => None,
            _ => return None,
        };
        if let (Query::Revalidate { .. }, Some(Outcome::Leases(unchanged))) = (query, outcome) {
            return self.for_unchanged(session, unchanged);
        }
        let queried = match query {
            Query::AwaitTrim { .. }
            | Query::AwaitOpen { .. }
            | Query::AwaitAccess { .. }
            | Query::AwaitLock { .. }
            | Query::TestLock { .. } => None,
            _ => query.inode(),
        }?;
        let shown = || outcome.into_iter().flat_map(Outcome::attributes);
        let inodes = std::iter::once(queried).chain(shown().map(|attributes| attributes.inode)).collect();
        let mut files =
            shown().filter(|attributes| attributes.kind == FileKind::File).map(|attributes| attributes.inode);
        if !matches!(outcome, Some(Outcome::Directory { .. })) {
            return self.for_inodes(session, inodes, files.next());
        }
        let mut leased = self.for_inodes(session, inodes, None)?;
        let volume = self.view.volume_of(session)?;
        let files = files.filter(|inode| !leased.but.contains(inode));
        let (cacheable, written): (Vec<_>, Vec<_>) =
            files.partition(|inode| self.may_cache_data(session, Place { volume, inode: *inode }));
        // An answer grants the data of all its leased files or of none.
        if cacheable.len() > written.len() {
            for inode in &cacheable {
                self.grant(session, Place { volume, inode: *inode }, Rights::CACHE_DATA);
            }
            self.out.counters.leased_bytes += cacheable.len() as u64;
            leased.but.extend(written);
            leased.data = Some(queried);
        }
        Some(leased)
    }

    /// The leases on the data of revalidated files. `None` if the session can get no lease yet, and should ask again.
    fn for_unchanged(&mut self, session: SessionId, files: &[InodeId]) -> Option<Leased> {
        let volume = self.view.shared_volume_of(session)?;
        let (cacheable, others): (Vec<InodeId>, Vec<InodeId>) = files.iter().partition(|inode| {
            let place = Place { volume, inode: **inode };
            self.is_stable(session, place)
                && self.may_cache_data(session, place)
                && !self.table.has_conflict(self.view, session, place, ANY_WRITER)
        });
        let mut leased =
            if cacheable.is_empty() { Leased::default() } else { self.for_inodes(session, cacheable.clone(), None)? };
        for inode in cacheable.into_iter().filter(|inode| !leased.but.contains(inode)) {
            self.grant(session, Place { volume, inode }, Rights::CACHE_DATA);
            self.out.counters.leased_bytes += 1;
        }
        leased.but.extend(others);
        Some(leased)
    }

    /// The read leases that replace released write leases, except on the inodes that a mutation has `awaited`. A file
    /// that another session writes gets none, because the mount would take it for a lease on the data.
    pub(super) fn for_release(
        &mut self,
        session: SessionId,
        inodes: &[InodeId],
        awaited: &BTreeSet<Place>,
    ) -> Option<Leased> {
        let volume = self.view.volume_of(session)?;
        let (changing, free): (Vec<InodeId>, Vec<InodeId>) = inodes.iter().partition(|inode| {
            awaited.contains(&Place { volume, inode: **inode })
                || self.view.machine().has_other_writer(session, volume, **inode)
        });
        let mut leased = self.for_inodes(session, free, None)?;
        leased.but.extend(changing);
        Some(leased)
    }

    /// Grants read leases on `inodes`, and on the data of `file` if no other session writes it.
    fn for_inodes(&mut self, session: SessionId, inodes: Vec<InodeId>, file: Option<InodeId>) -> Option<Leased> {
        let row = self.view.machine().sessions().get(&session)?;
        if row.lease.rights().has(Rights::CACHE_ALL) || row.phase != Phase::Attached {
            return None;
        }
        let volume = row.volume;
        let all = inodes.len();
        let mut but = Vec::new();
        for inode in inodes {
            let place = Place { volume, inode };
            let is_granted = self.is_stable(session, place) && self.grant(session, place, Rights::CACHE_NAMES);
            if !is_granted {
                but.push(inode);
            }
        }
        let data =
            file.filter(|inode| !but.contains(inode) && self.may_cache_data(session, Place { volume, inode: *inode }));
        if let Some(inode) = data {
            self.grant(session, Place { volume, inode }, Rights::CACHE_DATA);
            self.out.counters.leased_bytes += 1;
        }
        let any = but.len() < all;
        self.out.counters.leased += u64::from(any);
        any.then_some(Leased { but, data })
    }

    fn grant(&mut self, session: SessionId, place: Place, rights: Rights) -> bool {
        let grant = Grant { scope: place.inode.into(), rights, seq: 0 };
        self.table.grant(self.view, session, place.volume, grant, self.out)
    }

    /// Whether a session may cache an inode: it is not changing, and does not keep changing. No other session can
    /// change it without a recall while this one has its write lease.
    fn is_stable(&self, session: SessionId, place: Place) -> bool {
        let is_holder = || self.table.holder(self.view, place, Rights::CHANGE).is_some_and(|of| of.session == session);
        let is_paused = self.cooldowns.is_paused_for(session, place, self.view.ticks);
        if (is_paused || self.view.refuses_at_random(place)) && !is_holder() {
            return false;
        }
        !self.changes.is_changing_for(session, place) || self.view.config.bugs.has(InjectedBug::GrantedWhileChanging)
    }

    /// Whether no other session has a file open for writing, and its open policy excludes no reader. An open for
    /// writing that is in flight prevents the read lease itself.
    fn may_cache_data(&self, session: SessionId, place: Place) -> bool {
        let Place { volume, inode } = place;
        if self.table.holds_data(session, place) {
            // A writer or a new policy would have recalled the lease.
            return true;
        }
        let policy = self.view.read(|txn| find_inode(txn, volume, inode).and_then(|row| policy(txn, volume, &row)));
        policy.is_ok_and(|policy| policy.rule != OpenRule::Exclusive)
            && !check!("no data lease beside a writer", self.view.machine().has_other_writer(session, volume, inode))
    }
}
