//! Chooses the echoes of each change.
//!
//! When an echo shows the kernel another inode under a name than it has there, the kernel drops the name: it detaches
//! the mounts below, and `getcwd` fails there. Hence the invariants:
//! * No echo adds, removes or replaces a name that a program uses and that is still true. It touches the inode instead.
//! * A directory that is in use loses its name only by the echo of its own removal or rename (see [`super::places`]).
//! * An inode loses a link in the kernel only if it has none left in the volume.
//! * Each directory that the kernel has gets an event for each change in it. The weakest is `ATTRIB` on itself.

use super::gap::{Difference, Gap, Missed};
use super::host::{Actor, Cached, Echo, Host, Listed, Spot, Touch};
use super::names::{Content, Coverage, Names, directory};
use super::places::{attempt, bring_home, cast, has_moved_on, inspect, may_show, reached, require_free, spot_of};
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::changes::{Action, Change, Changes, Cursor, EntryChange, Interest, Name, Node, Target};
use holdfast_wire::namespace::FileKind;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The files that are checked between two batches after a gap. Each takes a round trip.
const FILES_AT_ONCE: usize = 256;
/// A file that is open when a gap is compared is checked again after this long. From then on its writer reports the close.
const REPORTS_RESUME: Duration = Duration::from_secs(3);
/// A longer path has no room in `PATH_MAX`.
const DEPTH_MAX: usize = 2048;

/// The most events that wait for listings.
const LATE_MAX: usize = 1 << 16;
/// The order in which an inode's waiting events are raised.
const TOUCHES: [Touch; 3] = [Touch::Modify, Touch::Close, Touch::Attrib];

/// What has happened since the counts were last taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Changes of other hosts.
    pub changes: u64,
    /// Events that were replaced by weaker ones.
    pub weakened: u64,
    /// Times that changes were missed, so that all directories had to be compared.
    pub gaps: u64,
}

/// The state of a mount's echoes.
#[derive(Debug, Default)]
pub struct Echoes {
    names: Names,
    /// The position behind the last batch, unless the next one does not continue there.
    position: Option<Cursor>,
    /// Before that batch, watchers had had all events up to this time.
    complete_to: Timestamp,
    gap: Option<Gap>,
    /// The files that may have changed during the gap.
    unchecked: Vec<InodeId>,
    /// The files that were written during a gap and still open after it, with the time of their second check.
    unclosed: BTreeMap<InodeId, Duration>,
    /// The events of inodes whose names are still being searched for, with the names that have had them or
    /// that the inode has got since.
    late: BTreeMap<(InodeId, Touch), (FileKind, Vec<Name>)>,
    /// The names that were echoed after a later change on this host, so that their last event is false.
    overtaken: BTreeSet<Name>,
    counts: Counts,
}

impl Echoes {
    /// Raises the events of a batch of changes. The earlier batches had all changes before `complete_to`.
    pub fn repeat(&mut self, host: &mut impl Host, batch: &Changes, complete_to: Timestamp) {
        let mut has_gap = batch.has_gap;
        self.complete_to = complete_to;
        self.overtaken.retain(|name| host.is_changed_here(name));
        if self.position.is_none() {
            self.names = Names::default();
        }
        if batch.has_gap {
            self.gap.get_or_insert(Gap::new(complete_to)).remember(std::mem::take(&mut self.names));
            self.late.clear();
        }
        self.names.begin_batch();
        let is_directory_move =
            |change: &&Change| change.node.kind == FileKind::Directory && matches!(change.action, Action::Moved { .. });
        let mut moving = batch.changes.iter().filter(is_directory_move).map(|change| change.node.inode).collect();
        let closed: BTreeMap<InodeId, Timestamp> =
            batch.closed.iter().filter_map(|(inode, found)| Some((*inode, found.as_ref()?.ctime))).collect();
        for change in &batch.changes {
            self.counts.changes += u64::from(!change.is_own);
            self.follow_late(host, change);
            let needs_echo = self.needs_echo(change);
            if needs_echo {
                self.move_first(host, change, &mut moving);
                has_gap |= !self.repeat_one(host, change, Cursor { position: change.position, ..batch.next });
            }
            self.note_overtaken(host, change, needs_echo);
            self.names.follow(host, change);
            self.follow_content(change, &closed);
            if let Some(gap) = &mut self.gap {
                gap.follow(change);
            }
        }
        self.position = Some(batch.next);
        if has_gap {
            self.on_gap(host);
        }
        self.check_unclosed(host);
    }

    /// Forgets all that follows from earlier batches. No watcher has needed the changes since, or there were none.
    pub fn skip(&mut self) {
        *self = Self { counts: self.counts, ..Self::default() };
    }

    /// Changes after a time were missed, and no batch follows for now.
    pub fn on_missed(&mut self, host: &mut impl Host, complete_to: Timestamp) {
        self.complete_to = complete_to;
        self.on_gap(host);
    }

    /// The mount is alone, so the feed no longer shows its own changes of names.
    pub fn on_alone(&mut self, host: &mut impl Host) {
        self.check_unclosed(host);
        if self.late.is_empty() {
            self.position = None;
        }
    }

    /// The next batches may lack the changes in all other directories.
    pub fn narrow(&mut self, interest: &Interest) {
        self.names.retain(|directory| interest.has(directory));
    }

    /// A watcher would look this change up by the old path of a directory that moves later in the batch. So that
    /// directory moves first, if it is in use.
    fn move_first(&self, host: &mut impl Host, change: &Change, moving: &mut BTreeSet<InodeId>) {
        if matches!(change.action, Action::Moved { .. }) {
            moving.remove(&change.node.inode);
        }
        if moving.is_empty() {
            return;
        }
        let known = self.names.known(change.node.inode);
        let lowest = names_of(change).chain(&known).map(|name| name.parent).chain([change.node.inode]);
        for lowest in lowest {
            let upwards = std::iter::successors(Some(lowest), |inode| Some(host.name_of(*inode)?.parent));
            let above: Vec<InodeId> = upwards.take(DEPTH_MAX).filter(|inode| moving.remove(inode)).collect();
            above.into_iter().rev().for_each(|inode| bring_home(host, inode));
        }
    }

    fn follow_content(&mut self, change: &Change, closed: &BTreeMap<InodeId, Timestamp>) {
        let inode = change.node.inode;
        match change.action {
            Action::Created(_) | Action::Written if !change.is_own => self.names.set_content(inode, Content::Open),
            Action::Closed => {
                self.unclosed.remove(&inode);
                self.names.set_content(inode, closed.get(&inode).copied().map_or(Content::Unheard, Content::Closed));
            }
            _ => {}
        }
    }

    fn on_gap(&mut self, host: &mut impl Host) {
        self.counts.gaps += 1;
        self.late.clear();
        let directories = host.directories();
        directories.iter().for_each(|inode| bring_home(host, *inode));
        directories.iter().for_each(|inode| touch_directory(host, *inode));
        self.gap.get_or_insert(Gap::new(self.complete_to)).widen(directories);
        self.unchecked = host.files();
    }

    /// Does a part of the work that would hold up later events: the search for the names of older files, and the
    /// comparison of the directories and files after a gap. Returns whether more is left.
    pub fn catch_up(&mut self, host: &mut impl Host) -> bool {
        if let Some(at) = self.position.filter(|_| !self.late.is_empty()) {
            match self.names.list(host, at) {
                Coverage::Complete => self.raise_late(host),
                Coverage::Unfinished => {}
                Coverage::Lacking => self.on_gap(host),
            }
        }
        if let Some(mut gap) = self.gap.take() {
            for inode in self.unchecked.split_off(self.unchecked.len().saturating_sub(FILES_AT_ONCE)) {
                if host.may_have_changed(inode, gap.earliest()) {
                    let file = Node { inode, kind: FileKind::File };
                    touch_inode(host, file, Touch::Modify);
                    touch_inode(host, file, Touch::Attrib);
                }
            }
            let next = gap.next_directory();
            if let Some(inode) = next.filter(|inode| host.has(directory(*inode))) {
                self.compare(host, &mut gap, inode);
            }
            self.gap = (next.is_some() || !self.unchecked.is_empty()).then_some(gap);
        }
        self.is_behind()
    }

    /// Whether [`Self::catch_up`] has events left to raise.
    fn is_behind(&self) -> bool {
        self.gap.is_some() || !self.late.is_empty()
    }

    /// Whether events of the batches so far are still to be raised.
    pub fn owes_events(&self) -> bool {
        self.is_behind() || !self.unclosed.is_empty()
    }

    /// Raises the events that a directory has missed.
    fn compare(&mut self, host: &mut impl Host, gap: &mut Gap, parent: InodeId) {
        let Some(entries) = host.list_now(parent) else { return };
        let Difference { removed, changed } = gap.compare(parent, entries, &self.names);
        for (name, node) in removed {
            self.remove(host, &name, node, false);
            self.overtaken.extend(host.is_changed_here(&name).then_some(name));
        }
        for (entry, missed) in changed {
            self.raise_missed(host, &entry, missed);
            // A recursive watcher goes on there.
            gap.add((entry.node.kind == FileKind::Directory && missed.is_created).then_some(entry.node.inode));
            self.overtaken.extend(host.is_changed_here(&entry.name).then_some(entry.name));
        }
    }

    fn raise_missed(&mut self, host: &mut impl Host, entry: &Listed, missed: Missed) {
        let (node, names) = (entry.node, std::slice::from_ref(&entry.name));
        self.names.insert(node, entry.name.clone());
        if missed.is_created {
            self.create(host, &entry.name, node);
        }
        if missed.is_written {
            // The file may be unchanged, so the kernel keeps its pages.
            self.touch_named(host, &entry.name, node, Touch::Modify, false);
            // A consumer would take a part of the file for the whole.
            if host.is_closed(node.inode) {
                self.touch_names(host, names, node, Touch::Close);
                self.names.set_content(node.inode, Content::Closed(entry.ctime));
            } else {
                self.names.set_content(node.inode, Content::Open);
                self.unclosed.insert(node.inode, host.uptime() + REPORTS_RESUME);
            }
        }
        if missed.is_altered {
            self.touch_names(host, names, node, Touch::Attrib);
        }
        if missed.is_moved {
            self.rename_halves(host, [Spot::Offstage, Spot::At(entry.name.clone())], node, None);
        }
    }

    fn check_unclosed(&mut self, host: &mut impl Host) {
        let now = host.uptime();
        for (inode, _) in self.unclosed.extract_if(.., |_, due| *due <= now).collect::<Vec<_>>() {
            if host.is_closed(inode) {
                self.touch_names(host, &self.names.known(inode), Node { inode, kind: FileKind::File }, Touch::Close);
                self.names.set_content(inode, Content::Unheard);
            }
        }
    }

    fn raise_late(&mut self, host: &mut impl Host) {
        for inode in self.late.keys().map(|(inode, _)| *inode).collect::<BTreeSet<_>>() {
            self.raise_late_under(host, inode, &self.names.known(inode));
        }
        self.late.clear();
    }

    /// Later listings lack the names that this change takes away, and have those that it gives.
    fn follow_late(&mut self, host: &mut impl Host, change: &Change) {
        for EntryChange { name, before, after } in change.action.entries(change.node) {
            if let Some(before) = before {
                self.raise_late_under(host, before.inode, std::slice::from_ref(name));
            }
            for key in after.into_iter().flat_map(|after| TOUCHES.map(|touch| (after.inode, touch))) {
                self.late.entry(key).and_modify(|(_, touched)| touched.push(name.clone()));
            }
        }
    }

    /// Raises an inode's waiting events under those of these names that have not had them.
    fn raise_late_under(&mut self, host: &mut impl Host, inode: InodeId, names: &[Name]) {
        for touch in TOUCHES {
            let Some((kind, touched)) = self.late.get_mut(&(inode, touch)) else { continue };
            let node = Node { inode, kind: *kind };
            let found: Vec<Name> = names.iter().filter(|name| !touched.contains(name)).cloned().collect();
            touched.extend_from_slice(&found);
            self.touch_names(host, &found, node, touch);
        }
    }

    /// The counts since the last call.
    pub fn take_counts(&mut self) -> Counts {
        std::mem::take(&mut self.counts)
    }

    /// This host's own change is repeated only if the echo of an earlier change has come after it.
    fn needs_echo(&self, change: &Change) -> bool {
        !change.is_own || names_of(change).any(|name| self.overtaken.contains(name))
    }

    /// Call this after the change's echo: a program here can change a name while the echo waits for its way in.
    fn note_overtaken(&mut self, host: &mut impl Host, change: &Change, was_echoed: bool) {
        for name in names_of(change) {
            if change.is_own {
                host.on_own_change(name);
            }
            if was_echoed && host.is_changed_here(name) {
                self.overtaken.insert(name.clone());
            } else {
                self.overtaken.remove(name);
            }
        }
    }

    /// Returns false if a directory may have missed it.
    fn repeat_one(&mut self, host: &mut impl Host, change: &Change, at: Cursor) -> bool {
        let node = change.node;
        match &change.action {
            Action::Created(name) => self.create(host, name, node),
            Action::Linked(name) => {
                touch_inode(host, node, Touch::Attrib);
                self.create(host, name, node);
            }
            Action::Removed { name, is_last } => self.remove(host, name, node, *is_last),
            Action::Moved { from, to, target } => self.rename(host, from, to, node, *target),
            Action::Written if node.kind == FileKind::File => return self.touch(host, node, Touch::Modify, at),
            Action::Closed => return self.touch(host, node, Touch::Close, at),
            Action::Written | Action::Altered => return self.touch(host, node, Touch::Attrib, at),
        }
        true
    }

    fn create(&mut self, host: &mut impl Host, name: &Name, node: Node) {
        if spot_of(host, name) == Spot::Offstage {
            return;
        }
        let is_raised = attempt(host, |host| {
            let cached = host.inspect(name, node.inode, true);
            require_free(host, name, cached, None)?;
            Ok(Echo::Create(name.clone(), node))
        });
        if !is_raised {
            self.weaken(host, name, node);
        }
    }

    fn remove(&mut self, host: &mut impl Host, name: &Name, node: Node, is_last: bool) {
        if !is_last {
            touch_inode(host, node, Touch::Attrib);
        }
        let spot = spot_of(host, name);
        if spot == Spot::Offstage && !(is_last && host.has(node)) {
            return;
        }
        let is_raised = attempt(host, |host| {
            let cached = inspect(host, &spot, node);
            let actor = cast(host, node, is_last);
            require_free(host, name, cached, Some(actor))?;
            Ok(Echo::Remove(spot.clone(), actor))
        });
        if !is_raised {
            self.weaken(host, name, node);
            if is_last {
                remove_inode(host, node);
            }
        }
    }

    fn rename(&mut self, host: &mut impl Host, from: &Name, to: &Name, node: Node, target: Target) {
        let other = match target {
            Target::Absent => None,
            Target::Replaced { node, .. } | Target::Exchanged(node) => Some(node),
        };
        let is_exchange = matches!(target, Target::Exchanged(_));
        // An inode that may be in use needs its true name, even in a directory that the kernel has not seen.
        let is_held = host.has(node) || other.is_some_and(|other| host.has(other));
        let source = if is_held && is_exchange { reached(host, from) } else { spot_of(host, from) };
        let destination = if is_held { reached(host, to) } else { spot_of(host, to) };
        if !is_held && source == Spot::Offstage && destination == Spot::Offstage {
            return;
        }
        let movers = || [(node, to)].into_iter().chain(other.filter(|_| is_exchange).map(|other| (other, from)));
        let is_outdated = movers().any(|(mover, name)| has_moved_on(host, mover, name));
        if is_outdated {
            movers().for_each(|(mover, _)| bring_home(host, mover.inode));
        }
        let mut is_real = false;
        let is_raised = !is_outdated
            && attempt(host, |host| {
                let at_source = inspect(host, &source, node);
                let at_destination = inspect(host, &destination, other.unwrap_or(node));
                let may_move = may_show(host, node, from, (to, at_destination));
                let actor = cast(host, node, may_move);
                let target = match target {
                    Target::Absent | Target::Replaced { is_last: false, .. } => None,
                    Target::Replaced { node, is_last: true } => Some(cast(host, node, true)),
                    Target::Exchanged(other) => {
                        let may_move = may_show(host, other, to, (from, at_source));
                        Some(cast(host, other, may_move))
                    }
                };
                require_free(host, from, at_source, Some(actor))?;
                require_free(host, to, at_destination, target)?;
                is_real = actor == Actor::Real(node);
                Ok(Echo::Rename { from: source.clone(), to: destination.clone(), actor, target, is_exchange })
            });
        if !is_raised {
            self.rename_halves(host, [source, destination], node, other.filter(|_| is_exchange));
        }
        if !(is_raised && is_real) {
            move_inode(host, node);
        }
        match target {
            Target::Replaced { node, is_last: false } => touch_inode(host, node, Touch::Attrib),
            Target::Replaced { node, is_last: true } if !is_raised => remove_inode(host, node),
            Target::Exchanged(node) if !is_raised => move_inode(host, node),
            Target::Absent | Target::Replaced { .. } | Target::Exchanged(_) => {}
        }
    }

    /// Repeats a rename as one out of the old name and one into the new name, each as far as that is safe.
    fn rename_halves(&mut self, host: &mut impl Host, spots: [Spot; 2], node: Node, exchanged: Option<Node>) {
        let [source, destination] = spots;
        let rename = |from, to| Echo::Rename { from, to, actor: Actor::Double(node), target: None, is_exchange: false };
        let halves = [
            (source.clone(), rename(source, Spot::Offstage), exchanged.unwrap_or(node)),
            (destination.clone(), rename(Spot::Offstage, destination), node),
        ];
        for (spot, echo, occupant) in halves {
            let Spot::At(name) = &spot else { continue };
            let is_raised = exchanged.is_none()
                && attempt(host, |host| {
                    let cached = inspect(host, &spot, node);
                    require_free(host, name, cached, None).map(|()| echo.clone())
                });
            if !is_raised {
                self.weaken(host, name, occupant);
            }
        }
    }

    /// Touches an inode under all its names. Returns false if some will stay unknown.
    fn touch(&mut self, host: &mut impl Host, node: Node, touch: Touch, at: Cursor) -> bool {
        if node.kind == FileKind::Directory && host.has(node) {
            touch_directory(host, node.inode);
            return true;
        }
        let (names, coverage) = self.names.of(host, node.inode, at);
        // The inode's earlier events go first.
        self.raise_late_under(host, node.inode, &names);
        if !self.touch_names(host, &names, node, touch) {
            touch_inode(host, node, touch);
        }
        match coverage {
            Coverage::Complete => true,
            Coverage::Unfinished if self.late.len() < LATE_MAX => {
                self.late.insert((node.inode, touch), (node.kind, names));
                true
            }
            Coverage::Unfinished | Coverage::Lacking => false,
        }
    }

    /// Returns whether the watches on the inode itself have heard of it.
    fn touch_names(&mut self, host: &mut impl Host, names: &[Name], node: Node, touch: Touch) -> bool {
        let mut has_heard = false;
        for name in names {
            // `MODIFY` on an inode that the kernel has costs a request, and the pages of a written file are stale anyway.
            has_heard |= self.touch_named(host, name, node, touch, touch == Touch::Modify);
        }
        has_heard
    }

    /// The same for one name. `evict`: the kernel first drops the inode, unless it is in use.
    fn touch_named(&mut self, host: &mut impl Host, name: &Name, node: Node, touch: Touch, evict: bool) -> bool {
        if spot_of(host, name) == Spot::Offstage {
            return false;
        }
        let touched = touch_name(host, name, node, touch, evict);
        if touched.is_none() {
            self.weaken(host, name, node);
        }
        touched == Some(Actor::Real(node))
    }

    /// Raises `ATTRIB` under a name, and `MODIFY` for a file. If even that fails, the directory gets `ATTRIB`.
    fn weaken(&mut self, host: &mut impl Host, name: &Name, node: Node) {
        if spot_of(host, name) == Spot::Offstage {
            return;
        }
        self.counts.weakened += 1;
        match touch_name(host, name, node, Touch::Attrib, false) {
            Some(actor) if actor.node().kind == FileKind::File => _ = touch_name(host, name, node, Touch::Modify, true),
            Some(_) => {}
            None => touch_directory(host, name.parent),
        }
    }
}

fn names_of(change: &Change) -> impl Iterator<Item = &Name> {
    change.action.entries(change.node).map(|entry| entry.name)
}

/// Touches what the kernel has under a name, or else the inode. Returns which, unless no event was raised.
fn touch_name(host: &mut impl Host, name: &Name, node: Node, touch: Touch, evict: bool) -> Option<Actor> {
    let mut touched = None;
    let is_raised = attempt(host, |host| {
        let held = match host.inspect(name, node.inode, evict) {
            Cached::Nothing => None,
            Cached::Inode(held) => Some(held),
            Cached::Unknown => host.look_up(name)?.filter(|current| host.has(*current)),
        };
        let actor = match held {
            Some(held) => Actor::Real(held),
            // fanotify opens the closed file for its listener.
            None if touch == Touch::Close => Actor::Real(node),
            None => cast(host, node, node.kind != FileKind::Directory),
        };
        touched = Some(actor);
        Ok(Echo::Touch(Spot::At(name.clone()), actor, touch))
    });
    touched.filter(|_| is_raised)
}

/// Raises an event for the watches on an inode itself.
fn touch_inode(host: &mut impl Host, node: Node, touch: Touch) {
    if node.kind == FileKind::Directory {
        return touch_directory(host, node.inode);
    }
    let echo = |touch| Echo::Touch(Spot::Offstage, Actor::Real(node), touch);
    if host.has(node) && host.perform(&echo(touch)).is_err() {
        let _ = host.perform(&echo(Touch::Attrib));
    }
}

/// Raises `MOVE_SELF` for the watches on an inode itself. A directory would lose its place, so it gets `ATTRIB`.
fn move_inode(host: &mut impl Host, node: Node) {
    let actor = Actor::Real(node);
    let echo = Echo::Rename { from: Spot::Offstage, to: Spot::Offstage, actor, target: None, is_exchange: false };
    if node.kind == FileKind::Directory || (host.has(node) && host.perform(&echo).is_err()) {
        touch_inode(host, node, Touch::Attrib);
    }
}

/// Raises `DELETE_SELF` for the watches on a removed inode. A directory that has kept its name may have a mount on it.
fn remove_inode(host: &mut impl Host, node: Node) {
    let must_stay = node.kind == FileKind::Directory && host.name_of(node.inode).is_some();
    if must_stay || (host.has(node) && host.perform(&Echo::Remove(Spot::Offstage, Actor::Real(node))).is_err()) {
        touch_inode(host, node, Touch::Attrib);
    }
}

fn touch_directory(host: &mut impl Host, inode: InodeId) {
    if host.has(directory(inode)) && host.reach(inode) {
        attempt(host, |_| Ok(Echo::TouchDirectory(inode)));
    }
}
