//! Chooses the echoes of each change.
//!
//! When an echo shows the kernel another inode under a name than it has there, the kernel drops the name: it detaches
//! the mounts below, and `getcwd` fails there. Hence the invariants:
//! * No echo adds, removes or replaces a name that a program uses and that is still true. It touches the inode instead.
//! * A directory that is in use loses its name only by the echo of its own removal or rename.
//! * An inode loses a link in the kernel only if it has none left in the volume.
//! * Each directory that the kernel has gets an event for each change in it. The weakest is `ATTRIB` on itself.

use super::host::{Actor, Cached, Echo, Failed, Host, Spot, Touch};
use super::names::{Coverage, Names, directory};
use holdfast_types::InodeId;
use holdfast_wire::changes::{Action, Change, Changes, Cursor, EntryChange, Name, Node, Target};
use holdfast_wire::namespace::FileKind;
use std::collections::{BTreeMap, BTreeSet};

/// How often an echo is tried while programs look its names up or use them. One that polls a name would win every time.
const ATTEMPTS: usize = 4;
/// The files that are checked between two batches after a gap. Each takes a round trip.
const FILES_AT_ONCE: usize = 256;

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
    /// Times that changes were missed, and all directories got an event.
    pub gaps: u64,
}

/// The state of a mount's echoes.
#[derive(Debug, Default)]
pub struct Echoes {
    names: Names,
    /// The position behind the last batch.
    position: Option<Cursor>,
    /// The files that may have changed during a gap.
    unchecked: Vec<InodeId>,
    /// The events of inodes whose names are still being searched for, with the names that have had them or
    /// that the inode has got since.
    late: BTreeMap<(InodeId, Touch), (FileKind, Vec<Name>)>,
    /// The names that were echoed after a later change on this host, so that their last event is false.
    overtaken: BTreeSet<Name>,
    counts: Counts,
}

impl Echoes {
    /// Raises the events of a batch of changes.
    pub fn repeat(&mut self, host: &mut impl Host, batch: &Changes) {
        let mut has_gap = batch.has_gap;
        self.overtaken.retain(|name| host.is_changed_here(name));
        if batch.has_gap {
            self.names = Names::default();
            self.late.clear();
        }
        self.names.begin_batch();
        for change in &batch.changes {
            self.counts.changes += u64::from(!change.is_own);
            self.follow_late(host, change);
            let needs_echo = self.needs_echo(change);
            if needs_echo {
                has_gap |= !self.repeat_one(host, change, Cursor { position: change.position, ..batch.next });
            }
            self.note_overtaken(host, change, needs_echo);
            self.names.follow(host, change);
        }
        self.position = Some(batch.next);
        if has_gap {
            self.on_gap(host);
        }
    }

    fn on_gap(&mut self, host: &mut impl Host) {
        self.counts.gaps += 1;
        self.late.clear();
        for inode in host.directories() {
            touch_directory(host, inode);
        }
        self.unchecked = host.files();
    }

    /// Does a part of the work that would hold up later events: the search for the names of older files, and the check
    /// of the files after a gap. Returns whether more is left.
    pub fn catch_up(&mut self, host: &mut impl Host) -> bool {
        if let Some(at) = self.position.filter(|_| !self.late.is_empty()) {
            match self.names.list(host, at) {
                Coverage::Complete => self.raise_late(host),
                Coverage::Unfinished => {}
                Coverage::Lacking => self.on_gap(host),
            }
        }
        for inode in self.unchecked.split_off(self.unchecked.len().saturating_sub(FILES_AT_ONCE)) {
            if host.may_have_changed(inode) {
                let file = Node { inode, kind: FileKind::File };
                touch_inode(host, file, Touch::Modify);
                touch_inode(host, file, Touch::Attrib);
            }
        }
        self.is_behind()
    }

    /// Whether [`Self::catch_up`] has events left to raise.
    pub fn is_behind(&self) -> bool {
        !self.unchecked.is_empty() || !self.late.is_empty()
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
        let mut is_real = false;
        let is_raised = attempt(host, |host| {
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
            if spot_of(host, name) != Spot::Offstage {
                match touch_name(host, name, node, touch) {
                    Some(actor) => has_heard |= actor == Actor::Real(node),
                    None => self.weaken(host, name, node),
                }
            }
        }
        has_heard
    }

    /// Raises `ATTRIB` under a name, and `MODIFY` for a file. If even that fails, the directory gets `ATTRIB`.
    fn weaken(&mut self, host: &mut impl Host, name: &Name, node: Node) {
        if spot_of(host, name) == Spot::Offstage {
            return;
        }
        self.counts.weakened += 1;
        match touch_name(host, name, node, Touch::Attrib) {
            Some(actor) if actor.node().kind == FileKind::File => _ = touch_name(host, name, node, Touch::Modify),
            Some(_) => {}
            None => touch_directory(host, name.parent),
        }
    }
}

fn names_of(change: &Change) -> impl Iterator<Item = &Name> {
    change.action.entries(change.node).map(|entry| entry.name)
}

/// Tries an echo until no program uses its names or looks them up in between. Returns whether it has raised its events.
fn attempt<H: Host>(host: &mut H, mut choose: impl FnMut(&mut H) -> Result<Echo, Failed>) -> bool {
    for left in (0..ATTEMPTS).rev() {
        match choose(host).and_then(|echo| host.perform(&echo)) {
            Err(Failed::Raced) => {}
            Err(Failed::InUse(node)) if left > 0 && host.release(node) => {}
            result => return result.is_ok(),
        }
    }
    false
}

/// Where an echo has to show a name: offstage, if nothing can watch its directory.
fn spot_of(host: &mut impl Host, name: &Name) -> Spot {
    if host.has(directory(name.parent)) { reached(host, name) } else { Spot::Offstage }
}

fn reached(host: &mut impl Host, name: &Name) -> Spot {
    if host.reach(name.parent) { Spot::At(name.clone()) } else { Spot::Offstage }
}

fn inspect(host: &mut impl Host, spot: &Spot, subject: Node) -> Cached {
    match spot {
        Spot::At(name) => host.inspect(name, subject.inode, true),
        Spot::Offstage => Cached::Nothing,
    }
}

/// The inode itself if that is allowed and may be watched, and otherwise its double.
fn cast(host: &mut impl Host, node: Node, may_be_real: bool) -> Actor {
    if may_be_real && host.has(node) { Actor::Real(node) } else { Actor::Double(node) }
}

/// Whether an inode may be shown under its old name. A directory has one name, so the kernel would move it back there.
fn may_show(host: &mut impl Host, node: Node, old: &Name, new: (&Name, Cached)) -> bool {
    node.kind != FileKind::Directory
        || host.name_of(node.inode).is_none_or(|name| name == *old || (&name, Cached::Nothing) == new)
}

/// Fails unless an echo may show `shown` under a name, and then change the name.
fn require_free(host: &mut impl Host, name: &Name, cached: Cached, shown: Option<Actor>) -> Result<(), Failed> {
    let used = match cached {
        Cached::Nothing => None,
        Cached::Inode(held) if held.kind == FileKind::Directory && shown != Some(Actor::Real(held)) => Some(held),
        Cached::Inode(held) => host.look_up(name)?.filter(|current| *current == held),
        Cached::Unknown => host.look_up(name)?.filter(|current| host.has(*current)),
    };
    used.map_or(Ok(()), |used| Err(Failed::InUse(used)))
}

/// Touches what the kernel has under a name, or else the inode. Returns which, unless no event was raised.
fn touch_name(host: &mut impl Host, name: &Name, node: Node, touch: Touch) -> Option<Actor> {
    let mut touched = None;
    let is_raised = attempt(host, |host| {
        // `MODIFY` on an inode that the kernel has costs a request, and the pages of a written file are stale anyway.
        let held = match host.inspect(name, node.inode, touch == Touch::Modify) {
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
