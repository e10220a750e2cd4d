//! Answers a query without ReadIndex, if its session had a valid lease of this term when the query began.
//!
//! This server may be deposed and not know it. But until that lease ends, no later leader lets another session change
//! anything that a read lease could cover. So the applied state is current, with two exceptions that get the round:
//! * An inode that this server is changing. A later leader may have committed that change.
//! * What changes without a recall: orphans, trims, recounts, the product's own attributes, and which inodes exist.
//!
//! The mount guards its own changes. It names no term while another host may see one first, or once a later leader has
//! answered it.

use super::context::VolumesContext;
use super::leases::{Place, Visibility};
use super::leasing::{Leasing, view};
use super::quiet::Quiet;
use crate::{lease_messages, replies};
use holdfast_types::{InodeId, SessionId, Term, VolumeId, check};
use holdfast_wire::lease::{Leased, Rights};
use holdfast_wire::leased_query::{AnsweredAhead, LeasedOutcome, SMALL_DIRECTORY_ENTRIES};
use holdfast_wire::metadata::{Answer, MetadataError, Response};
use holdfast_wire::namespace::{Attributes, FileKind, NamespaceError, Outcome, Query};
use holdfast_wire::open::XATTR_PREFIX;
use holdfast_wire::peer::PoolSpace;

/// The most directories that one lookup lists ahead. By eye: it bounds an answer to 128 entries.
const LEVELS_AHEAD_MAX: usize = 4;

/// The answer to a query that names `term`, unless it needs ReadIndex.
pub(super) fn answer(
    cx: &mut VolumesContext<'_>,
    leasing: &mut Leasing,
    quiet: &Quiet,
    session: SessionId,
    term: Term,
    query: &Query,
) -> Option<Answer> {
    let leads_term = term == cx.volumes.term() && cx.liveness.is_leading() && cx.volumes.is_ready_to_lead();
    if check!("a query without a lease of this term needs ReadIndex", !leads_term) {
        return None;
    }
    let row = cx.volumes.machine.sessions().get(&session)?;
    let volume = row.volume;
    let is_alone = row.lease.rights().has(Rights::CACHE_ALL);
    if cx.session_state(session).is_err() || cx.volumes.machine.is_measuring(volume) {
        return None;
    }
    let mut reader = Reader { cx, leasing, session, volume, is_alone };
    let Current { result, leased } = match reader.run(query) {
        Ok(current) => current,
        Err(NeedsRound::Uncertain) => return None,
        Err(NeedsRound::Blocked(place)) => {
            // The recall takes longer than the round, and so hides it.
            leasing.with_leases(cx, |leases, view, out| leases.recall_for_query(view, session, place, out));
            return None;
        }
    };
    let result = result.map(|outcome| {
        let ahead = reader.ahead_of(&outcome, leased.as_ref());
        let quiet_since = quiet.since(volume, session);
        Response::LeasedOutcome(Box::new(LeasedOutcome { outcome, quiet_since, ahead }))
    });
    Some(lease_messages::with_grants(replies::answer(cx.volumes, None, result), leased, None))
}

/// A result that no later leader can have outdated, and its read leases.
struct Current {
    result: Result<Outcome, MetadataError>,
    leased: Option<Leased>,
}

/// Why a query gets ReadIndex after all.
enum NeedsRound {
    Uncertain,
    /// Another session must release this inode first.
    Blocked(Place),
}

/// Runs the queries of one answer.
struct Reader<'a, 'c> {
    cx: &'a mut VolumesContext<'c>,
    leasing: &'a mut Leasing,
    session: SessionId,
    volume: VolumeId,
    /// The session holds the volume lease.
    is_alone: bool,
}

impl Reader<'_, '_> {
    fn run(&mut self, query: &Query) -> Result<Current, NeedsRound> {
        let Self { session, volume, .. } = *self;
        let manager = self.leasing.manager();
        let is_changing = |inode| {
            check!(
                "a query of a changing inode needs ReadIndex",
                manager.is_changing_for(session, Place { volume, inode })
            )
        };
        if leasable_inode(query).is_none_or(is_changing) {
            return Err(NeedsRound::Uncertain);
        }
        if let Some(place) = manager.query_blocker(&view(self.cx), session, query) {
            return Err(NeedsRound::Blocked(place));
        }
        let found = self.cx.look(|txn| crate::ops::query(txn, volume, session, query, PoolSpace::default(), 0));
        let mut result = found.map(Response::Outcome);
        if let Ok(response) = &mut result {
            match self.leasing.screen(self.cx, session, response) {
                Visibility::Current => {}
                Visibility::Blocked(place) => return Err(NeedsRound::Blocked(place)),
                Visibility::Committed(_) => return Err(NeedsRound::Uncertain),
            }
        }
        let is_current = match &result {
            Ok(Response::Outcome(outcome)) => !outcome.attributes().any(|shown| {
                is_changing(shown.inode)
                    || check!("a query of what changes without a recall needs ReadIndex", changes_unrecalled(shown))
            }),
            Err(MetadataError::Namespace(NamespaceError::NotFound | NamespaceError::NoAttribute)) => true,
            _ => false,
        };
        if !is_current {
            return Err(NeedsRound::Uncertain);
        }
        let leased = self
            .leasing
            .with_leases(self.cx, |leases, view, out| leases.grants(view, out).for_query(session, query, &result));
        match result {
            Ok(Response::Outcome(outcome)) => Ok(Current { result: Ok(outcome), leased }),
            Ok(_) => unreachable!("a query has an outcome"),
            Err(error) => Ok(Current { result: Err(error), leased }),
        }
    }

    /// Lists the small directory that a lookup has found, and goes on down while there is only one way. On a shared
    /// volume a listing has only names, because a lease on a file would delay the host that changes it next.
    fn ahead_of(&mut self, outcome: &Outcome, leased: Option<&Leased>) -> Vec<AnsweredAhead> {
        let mut ahead = Vec::new();
        let mut next = self.small_directory_in(outcome, leased);
        for _ in 0..LEVELS_AHEAD_MAX {
            let Some(inode) = next else { break };
            let limit = SMALL_DIRECTORY_ENTRIES as u32;
            let list = Query::ReadDirectory { inode, after: 0, limit, plus: self.is_alone };
            let Some(listed) = self.run_ahead(list) else { break };
            let below = lookup_of_only_subdirectory(inode, &listed.outcome).and_then(|query| self.run_ahead(query));
            next = below.as_ref().and_then(|below| self.small_directory_in(&below.outcome, below.leased.as_ref()));
            ahead.push(listed);
            ahead.extend(below);
        }
        ahead
    }

    fn run_ahead(&mut self, query: Query) -> Option<AnsweredAhead> {
        let Current { result, leased } = self.run(&query).ok()?;
        Some(AnsweredAhead { query, outcome: result.ok()?, leased })
    }

    /// What a lookup has found, if that is a small directory. The session must be able to cache the lookup too, or
    /// each walk of the path would get the listing again.
    fn small_directory_in(&self, outcome: &Outcome, leased: Option<&Leased>) -> Option<InodeId> {
        let Outcome::Entry { attributes: found } = outcome else { return None };
        let is_cached = self.is_alone || leased.is_some_and(|leased| leased.but.is_empty());
        (is_cached && found.kind == FileKind::Directory && found.size <= SMALL_DIRECTORY_ENTRIES).then_some(found.inode)
    }
}

/// The inode of a query whose answer a read lease could cover.
fn leasable_inode(query: &Query) -> Option<InodeId> {
    match query {
        Query::GetXattr { name, .. } if name.starts_with(XATTR_PREFIX) => None,
        Query::Lookup { .. }
        | Query::GetAttributes { .. }
        | Query::ReadDirectory { .. }
        | Query::ReadLink { .. }
        | Query::GetXattr { .. }
        | Query::ListXattrs { .. } => query.inode(),
        _ => None,
    }
}

fn changes_unrecalled(inode: &Attributes) -> bool {
    inode.links == 0 || inode.trim_from.is_some() || inode.awaits_recount()
}

fn lookup_of_only_subdirectory(parent: InodeId, listing: &Outcome) -> Option<Query> {
    let Outcome::Directory { entries, .. } = listing else { return None };
    let mut subdirectories = entries.iter().filter(|entry| entry.kind == FileKind::Directory);
    let first = subdirectories.next()?;
    subdirectories.next().is_none().then(|| Query::Lookup { parent, name: first.name.clone() })
}
