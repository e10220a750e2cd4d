//! The core's [`Host`]: finds out what the kernel has, and turns each echo into a script and a system call.

use super::hold::{DEPTH_MAX, Hold, offstage};
use super::performer;
use super::stage::{OFFSTAGE, Script, Stage, double_of};
use crate::browse::nodes::is_browsed;
use crate::cache::Place;
use crate::fs::is_gone;
use holdfast_client::echo::{Actor, Cached, Echo, Failed, Host, Listed, Spot, Touch};
use holdfast_client::{ClientError, Reply as Answered};
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::browsing;
use holdfast_wire::changes::{Changes, Cursor, Name, Node, Peek};
use holdfast_wire::namespace::{Attributes, DirectoryEntry, FileKind, NamespaceError};
use rustix::fs::{AtFlags, FileType, Mode, RenameFlags};
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

/// An echo does without an answer that takes longer. That leaves time for an election.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
const ENTRIES_AT_ONCE: u32 = 4096;
/// A second attempt follows round trips, in which the kernel has usually finished its evictions.
const OPEN_ATTEMPTS: usize = 4;
/// A batch begins no further wait for the watchers of new directories after this long. With the last wait, and the batch
/// before it, a change then waits for less than 2 s.
const WATCH_DELAYS_MAX: Duration = Duration::from_millis(400);
const WATCH_POLL: Duration = Duration::from_millis(5);
/// The time that a program gets to close a name that is in an echo's way. A watcher reads a small file within it.
const RELEASE_DELAY: Duration = Duration::from_millis(10);
/// The time for such waits in one batch.
const RELEASE_DELAYS_MAX: Duration = Duration::from_millis(100);
/// The most directories that are evicted for one echo.
const EVICTED_DIRECTORIES_MAX: usize = 256;
/// A directory with so many changes in a batch loses its unused entries too, if they alone keep it in the kernel. That
/// costs a listing and their pages, so it happens at most once in [`FLOOD_PAUSE`].
const FLOOD_CHANGES: usize = 64;
const FLOOD_PAUSE: Duration = Duration::from_mins(1);

/// How a directory without a recorded place was found.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lost {
    Removed,
    /// It is outside the mounted directory, or the cluster does not answer.
    Elsewhere,
}

pub(super) struct MountHost {
    stage: Arc<Stage>,
    hold: Hold,
    /// The kernel may have inodes from a previous worker that this one has not seen.
    is_inherited: bool,
    /// For one batch.
    lost: HashMap<InodeId, Lost>,
    /// The attributes that came with this batch.
    closed: HashMap<InodeId, Option<Attributes>>,
    watch_delays: Duration,
    release_delays: Duration,
    /// Why the performer could not enter the file system during this batch.
    failure: Option<Errno>,
    /// A question has got no answer, so an echo may have been left out.
    has_timed_out: bool,
    /// The directories that the kernel has just dropped. Its word of that is still on its way.
    unwatched: HashSet<InodeId>,
    /// When the entries of each flooded directory were evicted.
    flooded: HashMap<InodeId, Instant>,
    started: Instant,
    /// Watchers have heard of the creation of every inode that the kernel had by then.
    complete_at: Instant,
}

impl MountHost {
    pub fn new(stage: Arc<Stage>, hold: Hold, is_inherited: bool) -> Self {
        Self {
            stage,
            hold,
            is_inherited,
            lost: HashMap::new(),
            closed: HashMap::new(),
            watch_delays: Duration::ZERO,
            release_delays: Duration::ZERO,
            failure: None,
            has_timed_out: false,
            unwatched: HashSet::new(),
            flooded: HashMap::new(),
            started: Instant::now(),
            complete_at: Instant::now(),
        }
    }

    /// Forgets the inodes that the previous worker has recorded, and that the kernel no longer has.
    pub fn sift_inherited(&self) {
        self.stage.view().cache().known().sift_inherited(|inode| self.is_in_kernel(inode));
    }

    /// Watchers have had the events of all changes that were committed before a time.
    pub fn set_complete_at(&mut self, time: Instant) {
        self.complete_at = time;
    }

    pub fn begin_batch(&mut self, batch: &Changes) {
        self.closed.extend(batch.closed.iter().cloned());
        let mut counts: HashMap<InodeId, usize> = HashMap::new();
        for change in batch.changes.iter().filter(|change| !change.is_own) {
            change.action.entries(change.node).for_each(|entry| *counts.entry(entry.name.parent).or_default() += 1);
        }
        self.flooded.retain(|_, evicted| evicted.elapsed() < FLOOD_PAUSE);
        for (directory, count) in counts {
            self.forget_if_unused(directory, count);
        }
    }

    /// Has the kernel drop a directory that has changes, unless a program watches or uses it.
    fn forget_if_unused(&mut self, inode: InodeId, changes: usize) {
        if inode == self.stage.view().root() || !self.has(Node { inode, kind: FileKind::Directory }) {
            return;
        }
        let stage = self.stage.clone();
        let Some(kernel) = stage.view().cache().kernel().filter(|kernel| kernel.prune(&[inode])) else { return };
        if changes >= FLOOD_CHANGES && !self.flooded.contains_key(&inode) && self.is_in_kernel(inode) {
            self.flooded.insert(inode, Instant::now());
            self.evict_below(inode);
            kernel.prune(&[inode]);
        }
        if !self.is_in_kernel(inode) {
            self.unwatched.insert(inode);
        }
    }

    /// Ends a batch. Fails if echoes were dropped because the performer could not enter the file system.
    pub fn rest(&mut self) -> Result<(), Errno> {
        self.hold.leave();
        self.lost.clear();
        self.unwatched.clear();
        self.stage.local().expire();
        self.stage.forget_ancestors();
        self.closed.clear();
        self.watch_delays = Duration::ZERO;
        self.release_delays = Duration::ZERO;
        self.stage.end_guards();
        self.failure.take().map_or(Ok(()), Err)
    }

    /// Whether echoes may have been left out since the last call, because the cluster did not answer.
    pub fn take_timeout(&mut self) -> bool {
        std::mem::take(&mut self.has_timed_out)
    }

    /// Whether the kernel drops unused names on request.
    pub fn can_evict(&self) -> bool {
        self.stage.view().cache().kernel().is_some_and(|kernel| kernel.prune(&[OFFSTAGE.inode]))
    }

    /// Checks that echoes are possible.
    pub fn probe(&mut self) -> Result<(), Errno> {
        // An ordinary user's kernel refuses that until it has the root's mode.
        let result =
            self.open(&[OFFSTAGE.inode]).or_else(|errno| if errno == Errno::ACCESS { Ok(()) } else { Err(errno) });
        self.rest().and(result)
    }

    fn read(&mut self, peek: Peek) -> Result<Answered, ClientError> {
        let answer = self.stage.view().read(peek);
        self.wait(&answer)
    }

    fn wait(&mut self, answer: &Receiver<Result<Answered, ClientError>>) -> Result<Answered, ClientError> {
        let late = |_| {
            self.hold.leave();
            answer.recv_timeout(ANSWER_TIMEOUT)
        };
        let answer = answer.try_recv().or_else(late).unwrap_or(Err(ClientError::TimedOut));
        self.has_timed_out |= matches!(answer, Err(ClientError::TimedOut));
        answer
    }

    /// The kernel evicts the directories on the way once the performer has let go of them, and so their places can be
    /// forgotten at any time after [`Host::reach`].
    fn open(&mut self, directories: &[InodeId]) -> Result<(), Errno> {
        for _ in 1..OPEN_ATTEMPTS {
            match self.open_recorded(directories) {
                Err(Errno::NOENT) if self.failure.is_none() => {}
                result => return result,
            }
            for directory in directories.iter().filter(|directory| **directory != OFFSTAGE.inode) {
                self.reach(*directory);
            }
        }
        self.open_recorded(directories)
    }

    fn open_recorded(&mut self, directories: &[InodeId]) -> Result<(), Errno> {
        if let Some(errno) = self.failure {
            return Err(errno);
        }
        let root = self.stage.view().root();
        if self.stage.lacks_root() {
            let attributes = self.attributes_of(root);
            self.stage.add_ancestor(root, attributes);
        }
        // Waiting for attributes closes the open directories, which makes the way longer.
        while let Some(evicted) = directories.iter().find_map(|directory| self.evicted_on_the_way_to(*directory)) {
            let attributes = self.attributes_of(evicted);
            self.stage.add_ancestor(evicted, attributes);
        }
        self.hold.enter().inspect_err(|errno| self.failure = Some(*errno))?;
        directories.iter().try_for_each(|directory| match self.lost.get(directory) {
            Some(Lost::Removed) => self.hold.open_removed(*directory),
            Some(Lost::Elsewhere) | None => self.hold.open(*directory),
        })
    }

    fn evicted_on_the_way_to(&self, directory: InodeId) -> Option<InodeId> {
        self.hold
            .path_to(directory)?
            .into_iter()
            .map(|(_, inode)| inode)
            .find(|inode| self.stage.lacks_ancestor(*inode))
    }

    fn committed_at(&mut self, name: &Name) -> Result<Option<Node>, Failed> {
        match self.read(Peek::Lookup(name.clone())) {
            Ok(Answered::Attributes(found)) => Ok(Some(Node { inode: found.inode, kind: found.kind })),
            Err(error) if is_absent(&error) => Ok(None),
            _ => Err(Failed::Refused),
        }
    }

    fn attributes_of(&mut self, inode: InodeId) -> Option<Attributes> {
        match self.read(Peek::Attributes(inode)) {
            Ok(Answered::Attributes(found)) => Some(found),
            _ => None,
        }
    }

    /// The entries of directories at a position of the feed, or else now.
    fn entries_of(&mut self, directories: &[InodeId], as_of: Option<Cursor>) -> Option<Vec<(Name, Node)>> {
        let page = |directory, after| Peek::Entries { directory, after, limit: ENTRIES_AT_ONCE, as_of };
        self.listings(directories, page, |parent, entry| {
            Some((Name { parent, name: entry.name }, Node { inode: entry.inode, kind: entry.kind }))
        })
    }

    fn listings<T>(
        &mut self,
        directories: &[InodeId],
        page: impl Fn(InodeId, u64) -> Peek,
        convert: impl Fn(InodeId, DirectoryEntry) -> Option<T>,
    ) -> Option<Vec<T>> {
        let stage = self.stage.clone();
        let ask = |directory, after| (directory, stage.view().read(page(directory, after)));
        let mut asked: Vec<_> = directories.iter().map(|directory| ask(*directory, 0)).collect();
        let mut all = Vec::new();
        while let Some((directory, answer)) = asked.pop() {
            let (entries, end) = match self.wait(&answer) {
                Ok(Answered::Directory { entries, end, .. }) => (entries, end),
                Err(error) if is_absent(&error) => continue,
                _ => return None,
            };
            asked.extend(entries.last().filter(|_| !end).map(|last| ask(directory, last.cookie)));
            all.extend(entries.into_iter().filter_map(|entry| convert(directory, entry)));
        }
        Some(all)
    }

    /// Asking the kernel invalidates the inode, so that it ignores the replies to programs that are in flight.
    fn is_in_kernel(&self, inode: InodeId) -> bool {
        let (view, cache) = (self.stage.view(), self.stage.view().cache());
        let is_pinned = inode == view.root() || cache.files().is_open(inode);
        is_pinned || cache.kernel().is_some_and(|kernel| kernel.forget_attributes(inode))
    }

    fn await_watchers(&mut self, directory: InodeId) {
        let newcomers = self.stage.newcomers().clone();
        if self.watch_delays < WATCH_DELAYS_MAX && newcomers.is_expected(directory) {
            let begun = Instant::now();
            self.hold.leave();
            while newcomers.is_expected(directory) {
                std::thread::sleep(WATCH_POLL);
            }
            newcomers.remove(directory);
            self.watch_delays += begun.elapsed();
        }
    }

    /// Has the kernel evict the unused names below a directory, each of which keeps the directory's own name.
    fn evict_below(&mut self, directory: InodeId) {
        let mut levels = Vec::new();
        let (mut directories, mut count) = (vec![directory], 1);
        while !directories.is_empty() && count <= EVICTED_DIRECTORIES_MAX {
            let entries = self.entries_of(&directories, None).unwrap_or_default();
            let known = self.stage.view().cache().known();
            let nodes: Vec<Node> = entries
                .into_iter()
                .map(|(_, node)| node)
                .filter(|node| known.told_kind(node.inode).is_some())
                .collect();
            directories = nodes.iter().filter(|node| node.kind == FileKind::Directory).map(|node| node.inode).collect();
            count += directories.len();
            levels.push(nodes);
        }
        let inodes: Vec<InodeId> = levels.iter().rev().flatten().map(|node| node.inode).collect();
        if let Some(kernel) = self.stage.view().cache().kernel().filter(|_| directories.is_empty()) {
            kernel.prune(&inodes);
        }
    }

    /// Whether the kernel has an inode under a name for which it has given none that is recorded. It may only remember
    /// that the name was absent. A refused lookup drops such a name, and keeps any other.
    fn has_unrecorded(&self, place: &Place) -> bool {
        let probed = place.clone();
        let _ = self.hold.run(move |open| performer::open(open.get(probed.parent)?, probed.name.as_bytes()).map(drop));
        self.stage
            .view()
            .cache()
            .kernel()
            .is_none_or(|kernel| kernel.may_have_name(place.parent, place.name.as_bytes()))
    }

    /// Records the true places of a directory and all above it, if it is below the mounted one. Returns whether it is.
    fn locate(&mut self, mut directory: InodeId) -> bool {
        let mut path = Vec::new();
        while directory != self.stage.view().root() {
            if directory == InodeId::ROOT || path.len() == DEPTH_MAX {
                return false;
            }
            let Some(name) = self.true_name_of(directory) else { return false };
            path.push((std::mem::replace(&mut directory, name.parent), place_of(&name)));
        }
        for (directory, place) in path.iter().rev() {
            self.stage.view().cache().places().put(*directory, place);
        }
        true
    }

    fn touch(&mut self, place: Place, actor: Actor, touch: Touch) -> Result<(), Failed> {
        let first_attributes = match actor {
            Actor::Real(node) if !self.is_in_kernel(node.inode) => {
                self.closed.get(&node.inode).cloned().unwrap_or_else(|| self.attributes_of(node.inode))
            }
            Actor::Real(_) | Actor::Double(_) => None,
        };
        let names = vec![(place.clone(), Some(shown(actor)))];
        let script = Script { names, created: None, is_touch: true, first_attributes };
        let delays = self.stage.delays().clone();
        let result = self.play(script, move |directories| {
            let found = performer::open(directories.get(place.parent)?, place.name.as_bytes())?;
            if touch != Touch::Close {
                return performer::touch(&found, touch);
            }
            let echo = || performer::touch(&found, touch);
            delays.writing(performer::status(&found)?.0, echo).unwrap_or(Err(Errno::TXTBSY))
        });
        if result == Err(Failed::Raced) && touch == Touch::Modify {
            // The stage waits only briefly for the attributes. This waits without a hold on the file system.
            drop(self.read(Peek::Attributes(actor.node().inode)));
        }
        result
    }

    /// Runs a system call under a script.
    fn play(
        &mut self,
        script: Script,
        call: impl FnOnce(&mut performer::Directories) -> Result<(), Errno> + Send + 'static,
    ) -> Result<(), Failed> {
        // No record shows whether a program uses the virtual directory of this name.
        let root = self.stage.view().root();
        let is_virtual =
            |place: &Place| place.parent == root && place.name.as_bytes() == browsing::DIRECTORY.as_bytes();
        if script.names.iter().any(|(place, _)| is_virtual(place)) {
            return Err(Failed::Refused);
        }
        let directories: Vec<InodeId> = script.names.iter().map(|(place, _)| place.parent).collect();
        let opened = self.open(&directories);
        match self.stage.play(script, || opened.and_then(|()| self.hold.run(call))) {
            (Ok(()), _) => Ok(()),
            (Err(Errno::INTR | Errno::AGAIN | Errno::STALE), _) | (Err(_), true) => Err(Failed::Raced),
            (Err(errno), false) => {
                tracing::debug!(%errno, "the kernel has refused an echo");
                Err(Failed::Refused)
            }
        }
    }

    fn create(&mut self, place: Place, node: Node) -> Result<(), Failed> {
        let is_directory = node.kind == FileKind::Directory;
        if is_directory {
            self.stage.newcomers().add(node.inode, place.clone());
        }
        let created = shown(Actor::Double(node));
        let script = Script { names: vec![(place.clone(), None)], created: Some(created), ..Script::default() };
        self.play(script, move |directories| {
            let (directory, name) = (directories.get(place.parent)?, place.name.as_bytes());
            match is_directory {
                true => rustix::fs::mkdirat(directory, name, Mode::RWXU),
                false => rustix::fs::mknodat(directory, name, FileType::RegularFile, Mode::RUSR, 0),
            }
        })?;
        if is_directory {
            self.stage.newcomers().announce(node.inode);
        }
        Ok(())
    }

    /// Prepares the removal of an inode's last name. The kernel raises `DELETE_SELF` only when its own count of links
    /// reaches 0, and the echoes of earlier removals have left that count alone.
    fn drop_other_links(&mut self, actor: Actor) {
        let Actor::Real(node) = actor else { return };
        if node.kind == FileKind::Directory || self.open(&[OFFSTAGE.inode]).is_err() {
            return;
        }
        let place = offstage(node.inode, false);
        let script = Script { names: vec![(place.clone(), Some(node))], ..Script::default() };
        let name = place.name.clone();
        let unlink = move |directories: &mut performer::Directories| {
            let (directory, name) = (directories.get(OFFSTAGE.inode)?, place.name.as_bytes());
            let links = performer::links(&performer::open(directory, name)?)?;
            (1..links).try_for_each(|_| rustix::fs::unlinkat(directory, name, AtFlags::empty()))
        };
        let _ = self.stage.aside(script, || self.hold.run(unlink));
        // A name that is left would hold the event back.
        if let Some(kernel) = self.stage.view().cache().kernel() {
            kernel.drop_name(OFFSTAGE.inode, name.as_bytes());
        }
    }

    fn remove(&mut self, place: Place, actor: Actor) -> Result<(), Failed> {
        self.drop_other_links(actor);
        let Node { inode, kind } = actor.node();
        // The kernel reports the end of an inode when its last user lets go.
        self.hold.close(move |directory| directory == inode);
        let flags = if kind == FileKind::Directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        let script = Script { names: vec![(place.clone(), Some(shown(actor)))], ..Script::default() };
        let removed = place.clone();
        self.play(script, move |directories| {
            rustix::fs::unlinkat(directories.get(removed.parent)?, removed.name.as_bytes(), flags)
        })?;
        self.stage.view().cache().places().holds_no_directory(&place);
        Ok(())
    }

    fn rename(&mut self, names: [(Place, Option<Actor>); 2], is_exchange: bool) -> Result<(), Failed> {
        let [(from, _), (to, target)] = names.clone();
        if let Some(target) = target {
            self.hold.close(move |directory| directory == target.node().inode);
            if !is_exchange {
                self.drop_other_links(target);
            }
        }
        let flags = if is_exchange { RenameFlags::EXCHANGE } else { RenameFlags::empty() };
        let script =
            Script { names: names.clone().map(|(at, actor)| (at, actor.map(shown))).into(), ..Script::default() };
        let (old, new) = (from.clone(), to.clone());
        self.play(script, move |directories| {
            let (source, destination) = (directories.get(old.parent)?, directories.get(new.parent)?);
            rustix::fs::renameat_with(source, old.name.as_bytes(), destination, new.name.as_bytes(), flags)
        })?;
        let cache = self.stage.view().cache();
        cache.aliases().renamed(&from, &to, is_exchange);
        for place in [&from, &to] {
            cache.places().holds_no_directory(place);
        }
        for (actor, place) in [(names[0].1, &to), (target.filter(|_| is_exchange), &from)] {
            // What comes from offstage has had no alias to move.
            if let Some(actor) = actor.filter(|_| place.parent != OFFSTAGE.inode) {
                cache.aliases().put(shown(actor).inode, place);
            }
            let Some(Actor::Real(Node { inode, kind: FileKind::Directory })) = actor else { continue };
            if place.parent == OFFSTAGE.inode {
                cache.places().remove(inode);
                self.hold.leave();
            } else {
                cache.places().put(inode, place);
            }
            // The volume may be ahead of this echo.
            cache.names().doubt_places();
        }
        Ok(())
    }
}

impl Host for MountHost {
    fn has(&mut self, node: Node) -> bool {
        if self.unwatched.contains(&node.inode) && !self.is_in_kernel(node.inode) {
            return false;
        }
        if node.kind == FileKind::Directory {
            self.await_watchers(node.inode);
        }
        let is_known = self.stage.view().cache().known().kind(node.inode).is_some();
        // The kernel's word that it has dropped an inode may be on its way. Asking it costs a directory its attributes.
        (is_known && node.kind == FileKind::Directory)
            || ((is_known || self.is_inherited) && self.is_in_kernel(node.inode))
    }

    fn directories(&mut self) -> Vec<InodeId> {
        let view = self.stage.view();
        let mut directories = view.cache().places().directories();
        directories.extend(view.cache().known().of_kind(FileKind::Directory));
        // The volume's root is always among the known ones, even if a directory below it is mounted.
        directories.retain(|directory| !is_browsed(*directory) && *directory != InodeId::ROOT);
        directories.push(view.root());
        directories.sort_unstable();
        directories.dedup();
        directories
    }

    fn files(&mut self) -> Vec<InodeId> {
        let mut files = self.stage.view().cache().known().of_kind(FileKind::File);
        files.retain(|file| !is_browsed(*file));
        files.sort_unstable();
        files.dedup();
        files
    }

    fn reach(&mut self, directory: InodeId) -> bool {
        if self.hold.path_to(directory).is_some() {
            return true;
        }
        if !self.lost.contains_key(&directory) {
            self.hold.leave();
            let lost = match self.read(Peek::Attributes(directory)) {
                Ok(Answered::Attributes(found)) if found.links > 0 => Lost::Elsewhere,
                Err(error) if !is_gone(&error) => Lost::Elsewhere,
                _ => Lost::Removed,
            };
            if lost == Lost::Elsewhere && self.locate(directory) {
                return true;
            }
            self.lost.insert(directory, lost);
        }
        self.lost[&directory] == Lost::Removed || self.hold.path_to(directory).is_some()
    }

    fn name_of(&mut self, directory: InodeId) -> Option<Name> {
        self.stage.view().cache().places().of(directory).map(|Place { parent, name }| Name { parent, name })
    }

    fn inspect(&mut self, name: &Name, subject: InodeId, evict: bool) -> Cached {
        let (place, parent) = (place_of(name), name.parent);
        self.stage.guard(place.clone());
        let stage = self.stage.clone();
        let Some(kernel) = stage.view().cache().kernel() else { return Cached::Unknown };
        kernel.prune(&Vec::from_iter([double_of(subject)].into_iter().chain(evict.then_some(subject))));
        // A lookup that began before the guard holds the directory's lock until the kernel has its result. The kernel
        // takes that lock before it says that it lacks the name.
        if !kernel.may_have_name(parent, place.name.as_bytes()) {
            return Cached::Nothing;
        }
        let _ = self.open(&[parent]).and_then(|()| self.hold.run(move |open| performer::await_lock(open.get(parent)?)));
        let occupant = self.stage.occupant(&place);
        if evict {
            let evicted: Vec<InodeId> = [subject].into_iter().chain(occupant.map(|node| node.inode)).collect();
            let unused = evicted.clone();
            self.hold.close(move |directory| directory != parent && unused.contains(&directory));
            kernel.prune(&evicted);
        }
        if !kernel.may_have_name(parent, place.name.as_bytes()) || (occupant.is_none() && !self.has_unrecorded(&place))
        {
            return Cached::Nothing;
        }
        occupant.filter(|node| self.is_in_kernel(node.inode)).map_or(Cached::Unknown, Cached::Inode)
    }

    fn release(&mut self, node: Node) -> bool {
        if self.release_delays >= RELEASE_DELAYS_MAX {
            return false;
        }
        let begun = Instant::now();
        self.hold.leave();
        self.stage.end_guards();
        std::thread::sleep(RELEASE_DELAY);
        if node.kind == FileKind::Directory {
            self.evict_below(node.inode);
        }
        self.release_delays += begun.elapsed();
        true
    }

    fn perform(&mut self, echo: &Echo) -> Result<(), Failed> {
        let at = |spot: &Spot, actor: Actor, is_second| match spot {
            Spot::At(name) => place_of(name),
            Spot::Offstage => offstage(shown(actor).inode, is_second),
        };
        let files = self.stage.view().cache().files().clone();
        match *echo {
            Echo::Create(ref name, node) => self.create(place_of(name), node),
            Echo::Remove(ref spot, actor) => {
                files.echo(shown(actor).inode, || self.remove(at(spot, actor, false), actor))
            }
            Echo::Rename { ref from, ref to, actor, target, is_exchange } => {
                let to = at(to, actor, *from == Spot::Offstage);
                let places = [(at(from, actor, false), Some(actor)), (to, target)];
                files.echo(shown(actor).inode, || self.rename(places, is_exchange))
            }
            Echo::Touch(ref spot, actor, touch) => {
                files.echo(shown(actor).inode, || self.touch(at(spot, actor, false), actor, touch))
            }
            Echo::TouchDirectory(directory) => {
                self.open(&[directory]).map_err(|_| Failed::Raced)?;
                let script = Script { is_touch: true, ..Script::default() };
                let (result, _) = self.stage.play(script, || {
                    self.hold.run(move |directories| performer::touch(directories.get(directory)?, Touch::Attrib))
                });
                result.map_err(|_| Failed::Refused)
            }
        }
    }

    fn look_up(&mut self, name: &Name) -> Result<Option<Node>, Failed> {
        let found = self.committed_at(name)?;
        if found.and_then(|node| self.name_of(node.inode)).is_none_or(|place| place == *name) {
            return Ok(found);
        }
        // A directory is about to move here. The writer may have buffered its next rename, which a watcher would meet.
        let recalled = self.stage.view().recall(name.parent);
        drop(self.wait(&recalled));
        self.committed_at(name)
    }

    fn list(&mut self, directories: &[InodeId], at: Cursor) -> Option<Vec<(Name, Node)>> {
        self.entries_of(directories, Some(at))
    }

    fn is_changed_here(&mut self, name: &Name) -> bool {
        self.stage.local().contains(name)
    }

    fn on_own_change(&mut self, name: &Name) {
        self.stage.local().remove_one(name);
    }

    fn true_name_of(&mut self, directory: InodeId) -> Option<Name> {
        if let Some(name) = self.name_of(directory)
            && self.look_up(&name).ok()?.is_some_and(|node| node.inode == directory)
        {
            return Some(name);
        }
        let parent = self.attributes_of(directory)?.parent;
        self.entries_of(&[parent], None)?.into_iter().find(|(_, node)| node.inode == directory).map(|(name, _)| name)
    }

    fn list_now(&mut self, directory: InodeId) -> Option<Vec<Listed>> {
        let page = |directory, after| Peek::Listing { directory, after, limit: ENTRIES_AT_ONCE };
        let (stage, complete_at) = (self.stage.clone(), self.complete_at);
        self.listings(&[directory], page, |parent, entry| {
            let Attributes { inode, kind, btime, mtime, ctime, .. } = *entry.attributes?;
            let is_familiar = stage.view().cache().known().has_since(inode, complete_at);
            let name = Name { parent, name: entry.name };
            Some(Listed { name, node: Node { inode, kind }, btime, mtime, ctime, is_familiar })
        })
    }

    fn is_closed(&mut self, file: InodeId) -> bool {
        let mut answer = self.read(Peek::Closed(file));
        if answer.is_err() {
            let recalled = self.stage.view().recall(file);
            answer = self.wait(&recalled).and_then(|_| self.read(Peek::Closed(file)));
        }
        let Ok(Answered::Attributes(found)) = answer else { return false };
        self.closed.insert(file, Some(found));
        true
    }

    fn uptime(&mut self) -> Duration {
        self.started.elapsed()
    }

    fn may_have_changed(&mut self, file: InodeId, since: Timestamp) -> bool {
        let is_file = |answer| matches!(answer, Answered::Attributes(found) if found.kind == FileKind::File);
        let told = self.stage.view().cache().known().told_ctime(file);
        match self.read(Peek::Settled(file)) {
            // A program here may have seen the change already, without an event.
            Ok(Answered::Attributes(found)) => {
                found.kind == FileKind::File && (told != Some(found.ctime) || found.ctime >= since)
            }
            Err(ClientError::Namespace(NamespaceError::Busy)) => self.read(Peek::Attributes(file)).is_ok_and(is_file),
            _ => self.stage.view().cache().known().told_kind(file) == Some(FileKind::File),
        }
    }
}

fn place_of(name: &Name) -> Place {
    Place { parent: name.parent, name: name.name.clone() }
}

/// The inode that the kernel sees. Events do not show more of a type than whether it is a directory.
fn shown(actor: Actor) -> Node {
    match actor {
        Actor::Real(node) => node,
        Actor::Double(Node { inode, kind: FileKind::Directory }) => Node { inode: double_of(inode), ..actor.node() },
        Actor::Double(Node { inode, .. }) => Node { inode: double_of(inode), kind: FileKind::File },
    }
}

fn is_absent(error: &ClientError) -> bool {
    is_gone(error) || matches!(error, ClientError::Namespace(NamespaceError::NotFound))
}
