//! Checks requests to the metadata service. Committed entries are replayed on the model and every reply is compared
//! with it. The order of the entries must be consistent with real time.

use super::Sim;
use super::names::{First, Look, Names};
use super::record::{MutationRecord, QueryRecord};
use super::snapshots::image::Image;
use holdfast_metadata_core::inspect::VolumesEntry;
use holdfast_sim::check::{Place, order_respects_real_time};
use holdfast_sim::{History, WorldTime};
use holdfast_types::{FileName, InodeId, Sequence, SessionId, Timestamp, VolumeId};
use holdfast_wire::guard::Intent;
use holdfast_wire::namespace::{Attributes, FileKind, Mutation, NamespaceError, Outcome, Query};
use std::collections::BTreeMap;

/// Positions per log entry. Each asynchronous directory operation in an entry has its own position.
const PLACES: u64 = 1 << 10;

/// The position after a whole entry.
pub(super) fn after(index: u64) -> u64 {
    index * PLACES + PLACES - 1
}

/// Versions, oldest first, each with the position at which it became current.
type Versions<T> = Vec<(u64, T)>;

/// A directory's entries, sorted by name.
type Listing = Vec<(FileName, InodeId)>;

/// The version history of the namespace, by position.
#[derive(Debug, Default)]
pub(super) struct Timeline {
    pub(super) entries: BTreeMap<(InodeId, FileName), Versions<Option<InodeId>>>,
    pub(super) looks: BTreeMap<InodeId, Versions<Option<Look>>>,
    /// Each directory's entries.
    pub(super) listings: BTreeMap<InodeId, Versions<Listing>>,
    /// Positions of asynchronous directory operations, by session and number.
    pub(super) early: BTreeMap<(SessionId, u64), u64>,
    /// The namespace at the commit of each snapshot.
    pub(super) snapshots: BTreeMap<VolumeId, Image>,
    pub(super) names: Names,
}

impl Timeline {
    /// Records the versions that a committed entry creates.
    fn apply(&mut self, index: u64, entry: &VolumesEntry) {
        let mut names = std::mem::take(&mut self.names);
        let mut place = index * PLACES;
        names.apply(index, entry, &mut |names| {
            self.follow(place, names);
            place += 1;
        });
        self.follow(place, &mut names);
        if let VolumesEntry::Mutate { session, sequence, mutation: Mutation::AsyncOps { first, changes }, .. } = entry
            && names.first.get(&(*session, *sequence)).is_some_and(|(at, _)| *at == index)
        {
            let numbers = (0..changes.len() as u64).map(|n| ((*session, first + n), index * PLACES + n));
            self.early.extend(numbers);
        }
        if let VolumesEntry::Snapshot { snapshot, .. } = entry {
            self.snapshots.entry(*snapshot).or_insert_with(|| Image::of(&names));
        }
        self.names = names;
    }

    fn follow(&mut self, index: u64, names: &mut Names) {
        for inode in std::mem::take(&mut names.touched) {
            let found = names.inodes.get(&inode);
            let look = found.map(Look::of);
            let versions = self.looks.entry(inode).or_default();
            if versions.last().map(|(_, last)| last) != Some(&look) {
                versions.push((index, look));
            }
            let listing: Listing = found
                .map(|f| f.entries.iter().map(|(name, (to, _))| (name.clone(), *to)).collect())
                .unwrap_or_default();
            let before = self.listings.get(&inode).and_then(|all| all.last()).map_or(&[][..], |(_, last)| last);
            let changed = changed_entries(before, &listing);
            if changed.is_empty() {
                continue;
            }
            for (name, to) in changed {
                self.entries.entry((inode, name)).or_default().push((index, to));
            }
            self.listings.entry(inode).or_default().push((index, listing));
        }
    }
}

/// The names that differ between two sorted listings, each with its inode in the new one.
fn changed_entries(old: &[(FileName, InodeId)], new: &[(FileName, InodeId)]) -> Vec<(FileName, Option<InodeId>)> {
    let mut changed = Vec::new();
    let mut old = old.iter().peekable();
    for (name, inode) in new {
        while let Some((removed, _)) = old.next_if(|(other, _)| other < name) {
            changed.push((removed.clone(), None));
        }
        if old.next_if(|(other, _)| other == name).is_none_or(|(_, before)| before != inode) {
            changed.push((name.clone(), Some(*inode)));
        }
    }
    changed.extend(old.map(|(removed, _)| (removed.clone(), None)));
    changed
}

/// Strips the times and the count of blocks, which the model does not track.
fn timeless(mut attributes: Attributes) -> Attributes {
    let never = Timestamp::default();
    (attributes.atime, attributes.mtime, attributes.ctime, attributes.btime) = (never, never, never, never);
    if attributes.kind == FileKind::File {
        attributes.parent = InodeId(0);
    }
    attributes
}

fn without_times(outcome: &Outcome) -> Outcome {
    match outcome.clone() {
        Outcome::Entry { attributes } => Outcome::Entry { attributes: timeless(attributes) },
        Outcome::Attributes { attributes } | Outcome::Counted { attributes, .. } => {
            Outcome::Attributes { attributes: timeless(attributes) }
        }
        Outcome::Turn { attributes } => Outcome::Turn { attributes: timeless(attributes) },
        Outcome::FileTaken { attributes, lease, guarded } => {
            Outcome::FileTaken { attributes: timeless(attributes), lease, guarded }
        }
        Outcome::Created { attributes, new, inherited } => {
            Outcome::Created { attributes: timeless(attributes), new, inherited }
        }
        Outcome::Removed { attributes, orphan } => Outcome::Removed { attributes: timeless(attributes), orphan },
        Outcome::Renamed { moved, replaced, orphan } => {
            Outcome::Renamed { moved: timeless(moved), replaced: replaced.map(timeless), orphan }
        }
        Outcome::Directory { mut entries, end, parent } => {
            for entry in &mut entries {
                entry.attributes = entry.attributes.take().map(|shown| timeless(*shown).into());
            }
            Outcome::Directory { entries, end, parent }
        }
        Outcome::SizesCommitted(results) => {
            Outcome::SizesCommitted(results.into_iter().map(|result| result.map(timeless)).collect())
        }
        // The checks of logs find a wrong recovered length as a record that is missing or there twice.
        Outcome::RegainedShared(regained, mut ends) | Outcome::RegainedRecovered(regained, mut ends, _) => {
            for end in &mut ends {
                end.attributes = timeless(end.attributes.clone());
            }
            Outcome::RegainedShared(regained, ends)
        }
        // The core's own invariants check usage totals.
        Outcome::Usage(_) | Outcome::Done => Outcome::Done,
        Outcome::Conflict(conflict) => {
            Outcome::Locked { in_the_way: conflict.map(|held| held.session), replaced: false }
        }
        other @ (Outcome::Bytes(_)
        | Outcome::Names(_)
        | Outcome::Locked { .. }
        | Outcome::OpenElsewhere { .. }
        | Outcome::AsyncOps { .. }
        | Outcome::Numbers { .. }
        | Outcome::Regained(_)
        | Outcome::Staged { .. }
        | Outcome::Leases(_)
        | Outcome::Grown(_)
        | Outcome::Changes(_)
        | Outcome::Allowed(_)
        | Outcome::Unpaused { .. }
        | Outcome::Aborted) => other,
    }
}

fn same(model: &Result<Outcome, NamespaceError>, answer: &Result<Outcome, NamespaceError>) -> bool {
    model == &answer.as_ref().map(without_times).map_err(|error| *error)
}

impl Sim {
    /// Replays the committed entries and compares every reply with the model.
    pub(super) fn check_names(&mut self) -> Result<Timeline, String> {
        let mut queries: Vec<&QueryRecord> = self.record.queries.iter().filter(|q| q.returned.is_some()).collect();
        let applied = |query: &&QueryRecord| query.returned.as_ref().map_or(0, |(_, applied, _)| *applied);
        queries.sort_by_key(applied);
        self.stats.queries += queries.len() as u64;
        for query in queries.iter().filter(|query| matches!(query.query, Query::AwaitLock { .. })) {
            match query.returned {
                Some((.., Ok(_))) => self.stats.lock_waits += 1,
                Some((.., Err(NamespaceError::Deadlock))) => self.stats.lock_circles += 1,
                _ => {}
            }
        }
        let is_text_busy = |query: &&&QueryRecord| matches!(query.returned, Some((.., Err(NamespaceError::TextBusy))));
        self.stats.text_busy += queries.iter().filter(is_text_busy).count() as u64;
        let awaited = queries.iter().filter(|query| awaited_access(&query.query).is_some());
        self.stats.open_waits += awaited.filter(|query| matches!(query.returned, Some((.., Ok(_))))).count() as u64;
        let mut queries = queries.into_iter().peekable();
        let mut timeline = Timeline::default();
        timeline.names.admitted = self.admitted();
        timeline.names.delegations = self.truth[1].delegations.clone();
        timeline.names.attached_with_lease = self.truth[1].attached_with_lease.clone();
        timeline.names.released_unseen = self.truth[1].released_unseen.clone();
        let mut last = 0;
        for (index, committed) in &self.truth[1].entries {
            if *index != last + 1 {
                return Err(format!("entry {} of shard 1 was not applied from any server's log", last + 1));
            }
            last = *index;
            let entry = self.clients_entry(&committed.entry).ok_or("a committed entry cannot be decoded")?;
            timeline.apply(*index, &entry);
            if let VolumesEntry::Mutate { session, sequence, .. } | VolumesEntry::Abort { session, sequence, .. } =
                entry
            {
                self.check_asked(*index, (session, sequence), committed.at)?;
            }
            while let Some(query) = queries.next_if(|query| applied(query) <= *index) {
                compare_query(&timeline.names, query, *index)?;
            }
        }
        if let Some(query) = queries.next() {
            return Err(format!("{query:?} was answered from an entry that no server applied"));
        }
        timeline.names.conflict.take().map_or(Ok(()), Err)?;
        self.stats.early += timeline.early.len() as u64;
        let refused = |(_, result): &&First| matches!(result, Ok(Outcome::OpenElsewhere { .. }));
        self.stats.opens_refused += timeline.names.first.values().filter(refused).count() as u64;
        for (key, record) in &self.record.mutations {
            compare_mutation(&timeline.names, *key, record)?;
        }
        self.check_order(&timeline.names)?;
        Ok(timeline)
    }

    /// Checks that a client requested a mutation before it was committed.
    fn check_asked(&self, index: u64, key: (SessionId, Sequence), at: WorldTime) -> Result<(), String> {
        match self.record.mutations.get(&key) {
            Some(record) if record.invoked_at <= at => Ok(()),
            Some(_) => Err(format!("{} {} was applied at {index} before it was requested", key.0, key.1)),
            None => Err(format!("{} {} was applied at {index} but never requested", key.0, key.1)),
        }
    }

    /// Checks that mutations and reads took effect in an order consistent with real time.
    fn check_order(&self, names: &Names) -> Result<(), String> {
        let mut moments: Vec<(u64, Moment)> = Vec::new();
        for (key, record) in &self.record.mutations {
            let Some((order, index, _)) = &record.returned else { continue };
            let is_change = names.first.get(key).is_some_and(|(first, _)| first == index);
            let place = if is_change { Place::Change(*index) } else { Place::Read(*index) };
            let call = || Called { text: format!("{} {} {:?}", key.0, key.1, record.mutation), place };
            moments.push((record.invoked, Moment::Invoked(*order, call())));
            moments.push((*order, Moment::Returned));
        }
        for query in self.record.queries.iter().filter(|query| !query.is_leased) {
            let Some((order, index, _)) = &query.returned else { continue };
            let text = format!("{} {:?}", query.session, query.query);
            moments.push((query.invoked, Moment::Invoked(*order, Called { text, place: Place::Read(*index) })));
            moments.push((*order, Moment::Returned));
        }
        moments.sort_by_key(|(order, _)| *order);
        let mut history: History<Called, ()> = History::new();
        let mut open = BTreeMap::new();
        for (order, moment) in moments {
            match moment {
                Moment::Invoked(returns, call) => {
                    open.insert(returns, history.invoke(WorldTime(order), 0, call));
                }
                Moment::Returned => {
                    let call = open.remove(&order).expect("it was invoked before");
                    history.returned(WorldTime(order), call, ());
                }
            }
        }
        order_respects_real_time(&history, |call, ()| Some(call.place)).map_err(|error| format!("{error:?}"))
    }
}

enum Moment {
    /// Carries the order of its return.
    Invoked(u64, Called),
    Returned,
}

#[derive(Debug)]
struct Called {
    #[expect(dead_code, reason = "only printed in failure messages")]
    text: String,
    place: Place,
}

/// The file that a query waits for, and what for.
fn awaited_access(query: &Query) -> Option<(holdfast_types::InodeId, Intent)> {
    match *query {
        Query::AwaitOpen { inode, access, .. } => Some((inode, Intent::Open(access))),
        Query::AwaitAccess { inode, intent, .. } => Some((inode, intent)),
        _ => None,
    }
}

fn compare_query(names: &Names, query: &QueryRecord, index: u64) -> Result<(), String> {
    let Some((_, applied, answer)) = &query.returned else { return Ok(()) };
    if let Query::AwaitTrim { .. } = query.query
        && names.query(query.session, &query.query).is_ok_and(|outcome| trimming(&outcome))
    {
        return Err(format!("{:?} was answered at {applied} while it should wait", query.query));
    }
    if let Some((inode, intent)) = awaited_access(&query.query)
        && matches!(answer, Err(NamespaceError::Busy | NamespaceError::TextBusy))
    {
        // Only the leader's memory records whether the holders are alive.
        if names.may_access(query.session, inode, intent) {
            return Err(format!("{:?} was refused at {applied} although no session blocked it", query.query));
        }
        return Ok(());
    }
    if let Query::AwaitLock { inode, lock } = &query.query {
        let free = !names.is_locked_against(query.session, *inode, lock);
        let refused = *answer == Err(NamespaceError::Deadlock);
        if free == refused && !matches!(answer, Err(NamespaceError::Stale)) {
            return Err(format!("{:?} was answered {answer:?} at {applied}; free: {free}", query.query));
        }
        if refused {
            // Only the leader's memory records the other waiters.
            return Ok(());
        }
    }
    let model = names.query(query.session, &query.query);
    let is_leased = query.query.inode().is_some_and(|inode| names.is_leased_elsewhere(query.session, inode));
    // A wait may end with "try again" or a refusal that does not read the inode.
    let is_wait = awaited_access(&query.query).is_some();
    if (is_leased && !is_wait) || model.as_ref().is_ok_and(|model| names.waits_for_return(query.session, model)) {
        return Err(format!("{:?} was answered at {applied} while another session holds the write lease", query.query));
    }
    if same(&model, answer) {
        return Ok(());
    }
    Err(format!(
        "{} {:?} at {applied} (model at {index}): answer {answer:?}, model {model:?}",
        query.session, query.query
    ))
}

fn trimming(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Attributes { attributes, .. } if attributes.trim_from.is_some())
}

fn compare_mutation(names: &Names, key: (SessionId, Sequence), record: &MutationRecord) -> Result<(), String> {
    let Some((_, applied, answer)) = &record.returned else { return Ok(()) };
    match names.first.get(&key) {
        Some((index, model)) if index == applied && same(model, answer) => Ok(()),
        first => {
            Err(format!("{} {} {:?}: answer {answer:?} at {applied}, model {first:?}", key.0, key.1, record.mutation))
        }
    }
}
