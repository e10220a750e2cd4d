//! Checks application calls. A read, cached or not, must show a state between the newest that any client had seen when
//! it began and the newest that existed when it ended.

use super::Sim;
use super::check_names::{Timeline, after};
use super::names::Look;
use super::record::{CallRecord, Returned};
use holdfast_client_core::{Call, ClientError, Reply};
use holdfast_types::SessionId;
use holdfast_wire::namespace::{DirectoryEntry, Mutation, NamespaceError};
use std::collections::BTreeMap;

/// An applied mutation.
struct Change {
    index: u64,
    /// Order of its reply.
    answered: u64,
    /// It committed asynchronous directory operations.
    early: bool,
}

/// The positions whose state a call may show.
struct Window<'a> {
    /// The newest that any client had seen when it began, and the newest when it ended.
    log: (u64, u64),
    /// The session's last asynchronous operation when it began, and when it ended. The log may have them much later.
    own: (u64, u64),
    /// The session that made the asynchronous operation at each position.
    authors: &'a BTreeMap<u64, SessionId>,
    session: Option<SessionId>,
}

impl Window<'_> {
    /// The versions that were current at any position in the window, including the one that began before it. The
    /// session's own asynchronous operations move the window, but only for what they have changed.
    fn versions<'v, T>(&self, versions: Option<&'v Vec<(u64, T)>>) -> impl Iterator<Item = Option<&'v T>> {
        let all: &[(u64, T)] = versions.map_or(&[], Vec::as_slice);
        let positions = || all.iter().map(|(position, _)| *position);
        let is_own = |position: &u64| self.session.is_some() && self.authors.get(position) == self.session.as_ref();
        let last_own = |upto: u64| positions().filter(|position| *position <= upto).filter(is_own).max().unwrap_or(0);
        let (from, to) = (self.log.0.max(last_own(self.own.0)), self.log.1.max(last_own(self.own.1)));
        let first = all.partition_point(|(index, _)| *index <= from);
        let last = all.partition_point(|(index, _)| *index <= to);
        // `None` stands for the state before the first version.
        let before = first.checked_sub(1).map(|at| &all[at].1);
        std::iter::once(before).chain(all[first..last.max(first)].iter().map(|(_, version)| Some(version)))
    }
}

impl Sim {
    pub(super) fn check_calls(&self, timeline: &Timeline) -> Result<(), String> {
        let open = self.open_mutations(timeline);
        let authors = timeline.early.iter().map(|((session, _), position)| (*position, *session)).collect();
        for record in &self.record.calls {
            let Some(returned) = &record.returned else { continue };
            if self.may_be_old(record) {
                continue;
            }
            let session = self.record.mounts[record.mount].session;
            // The session's own unanswered mutation may be ordered after this call, whatever has been seen of the log.
            let own = session.and_then(|session| open.get(&session)).map_or(&[][..], Vec::as_slice);
            let unanswered = own.iter().filter(|change| change.answered > record.invoked);
            if returned.early > 0 && unanswered.clone().any(|change| !change.early) {
                // Callers may see that mutation after the asynchronous operations while the log has it before them. No
                // state in the log then matches.
                continue;
            }
            let from = unanswered.map(|change| record.seen.min(change.index - 1)).next().unwrap_or(record.seen);
            let (from, to) = (after(from), after(returned.newest));
            let mut window = Window { log: (from, to), own: (0, 0), authors: &authors, session };
            // A session shows its own asynchronous operations, committed or not.
            let place = |number: u64| timeline.early.get(&(session?, number)).copied();
            if record.early > 0 {
                self.check_synced(record, place(record.early), to)?;
                let Some(place) = place(record.early) else { continue };
                window.own.0 = place;
            }
            if returned.early > 0 {
                let Some(place) = place(returned.early) else { continue };
                window.own.1 = place;
            }
            if !is_allowed(timeline, record, returned, &window) {
                let names = match &record.call {
                    Call::Lookup { parent, name } => format!("{:?}", timeline.entries.get(&(*parent, name.clone()))),
                    Call::GetAttributes { inode } => format!("{:?}", timeline.looks.get(inode)),
                    Call::ReadDirectory { inode, .. } => format!("{:?}", timeline.listings.get(inode)),
                    _ => String::new(),
                };
                let result = match &returned.result {
                    Ok(Reply::Directory { entries, end, .. }) => {
                        let names: Vec<_> =
                            entries.iter().map(|entry| (&entry.name, entry.inode, entry.cookie)).collect();
                        format!("{names:?} end {end}")
                    }
                    other => format!("{other:?}"),
                };
                return Err(format!(
                    "call: client {} ({session:?}), from {} at {}: {:?} -> {result} at {}, \
                     but between {from} and {} there was no such state; versions: {names}",
                    record.client, record.invoked, record.invoked_at, record.call, returned.at, returned.newest
                ));
            }
        }
        Ok(())
    }
}

impl Sim {
    /// A successful sync must have committed all earlier asynchronous directory operations.
    fn check_synced(&self, record: &CallRecord, place: Option<u64>, to: u64) -> Result<(), String> {
        let syncs = matches!(record.call, Call::Fsync { .. } | Call::SyncAll | Call::Unmount);
        let done = record.returned.as_ref().is_some_and(|returned| returned.result.is_ok());
        if syncs && done && place.is_none_or(|place| place > to) {
            return Err(format!("call: client {}: {:?} did not wait for async operations", record.client, record.call));
        }
        Ok(())
    }

    /// Applied mutations of each session, by index.
    fn open_mutations(&self, timeline: &Timeline) -> BTreeMap<SessionId, Vec<Change>> {
        let mut open: BTreeMap<SessionId, Vec<Change>> = BTreeMap::new();
        for (key, (index, _)) in &timeline.names.first {
            let record = self.record.mutations.get(key);
            let answered = record.and_then(|record| record.returned.as_ref()).map_or(u64::MAX, |(order, ..)| *order);
            let early = record.is_some_and(|record| matches!(record.mutation, Mutation::AsyncOps { .. }));
            open.entry(key.0).or_default().push(Change { index: *index, answered, early });
        }
        open.values_mut().for_each(|all| all.sort_unstable_by_key(|change| change.index));
        open
    }
}

fn is_allowed(timeline: &Timeline, record: &CallRecord, returned: &Returned, window: &Window<'_>) -> bool {
    match (&record.call, &returned.result) {
        (Call::Lookup { parent, name }, Ok(Reply::Attributes(attributes))) => {
            let inode = attributes.inode;
            let named =
                window.versions(timeline.entries.get(&(*parent, name.clone()))).any(|v| v == Some(&Some(inode)));
            let looks = window.versions(timeline.looks.get(&inode)).any(|v| v == Some(&Some(Look::shown(attributes))));
            named && looks
        }
        (Call::Lookup { parent, name }, Err(ClientError::Namespace(NamespaceError::NotFound))) => {
            window.versions(timeline.entries.get(&(*parent, name.clone()))).any(|v| matches!(v, None | Some(None)))
        }
        (Call::GetAttributes { inode }, Ok(Reply::Attributes(attributes))) => {
            window.versions(timeline.looks.get(inode)).any(|v| v == Some(&Some(Look::shown(attributes))))
        }
        (Call::GetAttributes { inode }, Err(ClientError::Namespace(NamespaceError::Stale))) => {
            window.versions(timeline.looks.get(inode)).any(|v| matches!(v, None | Some(None)))
        }
        (Call::ReadDirectory { inode, after: 0, limit, .. }, Ok(Reply::Directory { entries, end, .. })) => {
            let shown = |name: &holdfast_types::FileName| entries.iter().any(|entry| entry.name == *name);
            let is_in = |entry: &DirectoryEntry, listing: &[(holdfast_types::FileName, holdfast_types::InodeId)]| {
                listing.iter().any(|(name, inode)| *name == entry.name && *inode == entry.inode)
            };
            window.versions(timeline.listings.get(inode)).any(|listing| {
                let listing: &[_] = listing.map_or(&[], Vec::as_slice);
                let enough =
                    if *end { listing.iter().all(|(name, _)| shown(name)) } else { entries.len() >= *limit as usize };
                enough && entries.len() <= listing.len() && entries.iter().all(|entry| is_in(entry, listing))
            })
        }
        _ => true,
    }
}
