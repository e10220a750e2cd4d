//! Answers the performer's requests from a script, and passes all others on.
//!
//! Invariants:
//! * No request of a performer reaches the file system, except the kernel's own work for others: writing mapped pages
//!   back, releasing files, and ending the mount.
//! * Every reply has a timeout of 0, so a program that meets a name of an echo looks it up again.
//! * The kernel takes no made-up attributes for an inode that it has: it ignores a reply that an invalidation has
//!   overtaken.
//! * That invalidation also overtakes the replies to programs, so the kernel would keep an old mode or size. Directories
//!   and open files therefore get true attributes instead.
//! * The kernel keeps its names after a refusal (see [`refusal`]).
//! * Each name that an echo gives the kernel is among the aliases, also that of a double. Otherwise the mount would take
//!   its revalidation for a fresh lookup, and two equal renames could both succeed (see `fs::races`).

use super::delays::Delays;
use super::local::LocalChanges;
use super::newcomers::Newcomers;
use super::threads::{Sender, Threads};
use crate::cache::Place;
use crate::device::{Answer, Entry, OpenHints, Operation, Reply, Request, Service};
use crate::fs::KernelView;
use crate::journal::Store;
use holdfast_types::limits::NAME_BYTES_MAX;
use holdfast_types::{FileName, Generation, InodeId, Timestamp};
use holdfast_wire::changes::Node;
use holdfast_wire::namespace::{Attributes, FileKind};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// The top two bits of a double's number. A volume's inodes stay far below them.
const DOUBLE: u64 = 1 << 62;
/// The directory that only echoes can see. Its name is too long for a volume, but not for FUSE.
pub(super) const OFFSTAGE: Node = Node { inode: InodeId(DOUBLE), kind: FileKind::Directory };
pub(super) const OFFSTAGE_NAME: &[u8] = &[b'_'; NAME_BYTES_MAX + 1];
/// The handle of a file that an echo has opened. The kernel's release of it names no thread.
const HANDLE: u64 = DOUBLE;
/// The answer to a change while no script runs. It tells the performer that it has reached its own stage.
pub(super) const IDLE: Errno = Errno::NOANO;

/// The double of an inode.
pub(super) fn double_of(inode: InodeId) -> InodeId {
    InodeId(inode.0 | DOUBLE)
}

fn is_double(inode: InodeId) -> bool {
    inode.0 >> 62 == 1
}

/// `EINTR` is the only ordinary error of a lookup after which the kernel keeps the name (`fuse_dentry_revalidate`). After
/// a removal or a rename, that same error makes it drop the names (`fuse_unlink`). Those come without a lookup if a
/// program has just cached the name.
fn refusal(operation: &Operation<'_>) -> Errno {
    if matches!(operation, Operation::Lookup { .. }) { Errno::INTR } else { Errno::AGAIN }
}

fn uncached(attributes: Attributes) -> Answer {
    Answer::Attributes(attributes, Duration::ZERO)
}

/// What the kernel is shown during one system call.
#[derive(Debug, Default)]
pub(super) struct Script {
    /// The names that the call must look up, with their inodes.
    pub names: Vec<(Place, Option<Node>)>,
    /// The inode that it creates.
    pub created: Option<Node>,
    /// It changes no name, and so may use what a program has found under one.
    pub is_touch: bool,
    /// The attributes of an inode that the kernel may lack. A program can meet those that the kernel gets first, so
    /// made-up ones could fail its permission check.
    pub first_attributes: Option<Attributes>,
}

#[derive(Default)]
struct State {
    script: Option<Script>,
    /// The names of the script that the kernel has asked for.
    shown: Vec<Place>,
    /// The names that the next script relies on.
    guarded: Vec<Place>,
    /// A program may have given the kernel one of those.
    is_raced: bool,
}

/// The performer's side of the file system.
pub(crate) struct Stage {
    view: KernelView,
    threads: Threads,
    state: Mutex<State>,
    /// The attributes of the evicted directories that the echoes of this batch pass, for the same reason as
    /// [`Script::first_attributes`]. `None` if the cluster has not given them.
    ancestors: Mutex<HashMap<InodeId, Option<Attributes>>>,
    /// The lookup count of each double.
    doubles: Mutex<HashMap<InodeId, u64>>,
    local: LocalChanges,
    delays: Delays,
    newcomers: Newcomers,
    /// The user and group of made-up attributes: the performer's.
    owner: (u32, u32),
}

impl Stage {
    /// Call this before any request is served, also one of the previous worker.
    pub fn new(view: KernelView, store: Option<Arc<Store>>) -> Arc<Self> {
        if let Some(store) = &store {
            view.cache().record_inodes(store.clone());
        }
        let (local, delays) = (LocalChanges::default(), Delays::default());
        let (state, ancestors) = (Mutex::default(), Mutex::default());
        Arc::new(Self {
            view,
            threads: Threads::new(store),
            state,
            ancestors,
            doubles: Mutex::default(),
            local,
            delays,
            newcomers: Newcomers::default(),
            owner: (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw()),
        })
    }

    /// Puts the stage in front of a file system.
    pub fn before(self: &Arc<Self>, inner: Arc<dyn Service>) -> Arc<dyn Service> {
        Arc::new(Staged { stage: self.clone(), inner })
    }

    pub(super) fn view(&self) -> &KernelView {
        &self.view
    }

    pub(super) fn local(&self) -> &LocalChanges {
        &self.local
    }

    pub(super) fn delays(&self) -> &Delays {
        &self.delays
    }

    pub(super) fn newcomers(&self) -> &Newcomers {
        &self.newcomers
    }

    pub(super) fn threads(&self) -> &Threads {
        &self.threads
    }

    /// Whether a walk through this directory would give it to the kernel with made-up attributes.
    pub(super) fn lacks_ancestor(&self, directory: InodeId) -> bool {
        self.view.cache().known().kind(directory).is_none() && !self.ancestors.lock().contains_key(&directory)
    }

    /// Whether the kernel has only its initial attributes of the mounted directory, which permit nothing.
    pub(super) fn lacks_root(&self) -> bool {
        let root = self.view.root();
        self.view.cache().known().told_directory(root).is_none() && !self.ancestors.lock().contains_key(&root)
    }

    pub(super) fn add_ancestor(&self, directory: InodeId, attributes: Option<Attributes>) {
        self.ancestors.lock().insert(directory, attributes);
    }

    pub(super) fn forget_ancestors(&self) {
        self.ancestors.lock().clear();
    }

    /// Notes from now on whether a program gives the kernel this name.
    pub(super) fn guard(&self, place: Place) {
        self.state.lock().guarded.push(place);
    }

    /// Runs `call` under a script. Also returns whether a program has raced it, and ends the guards.
    pub(super) fn play<T>(&self, script: Script, call: impl FnOnce() -> T) -> (T, bool) {
        let result = self.aside(script, call);
        (result, self.end_guards())
    }

    /// Returns whether a program has given the kernel a guarded name.
    pub(super) fn end_guards(&self) -> bool {
        std::mem::take(&mut *self.state.lock()).is_raced
    }

    /// Runs `call` under a script, and keeps the guards.
    pub(super) fn aside<T>(&self, script: Script, call: impl FnOnce() -> T) -> T {
        self.state.lock().script = Some(script);
        let result = call();
        self.state.lock().script = None;
        result
    }

    /// The inode that the kernel has got last under a name, if that is known.
    pub(super) fn occupant(&self, place: &Place) -> Option<Node> {
        let cache = self.view.cache();
        if let Some(inode) = cache.places().at(place) {
            return Some(Node { inode, kind: FileKind::Directory });
        }
        let inode = cache.aliases().inode_at(place)?;
        cache.known().kind(inode).filter(|kind| *kind != FileKind::Directory).map(|kind| Node { inode, kind })
    }

    fn note_program(&self, request: &Request<'_>) {
        let directory = self.view.inode_of(request.inode);
        match request.operation {
            Operation::Create { name, .. }
            | Operation::MakeNode { name, .. }
            | Operation::MakeDirectory { name, .. }
            | Operation::Symlink { name, .. }
            | Operation::Link { name, .. }
            | Operation::Unlink { name }
            | Operation::RemoveDirectory { name } => self.local.add(directory, name),
            Operation::Rename { name, to_parent, to_name, .. } => {
                self.local.add(directory, name);
                self.local.add(self.view.inode_of(to_parent), to_name);
            }
            _ => {}
        }
        let is_named = |place: &Place| match request.operation {
            Operation::Lookup { name }
            | Operation::Create { name, .. }
            | Operation::MakeNode { name, .. }
            | Operation::MakeDirectory { name, .. }
            | Operation::Symlink { name, .. }
            | Operation::Link { name, .. } => place.parent == directory && place.name.as_bytes() == name,
            Operation::Rename { to_parent, .. } => [directory, self.view.inode_of(to_parent)].contains(&place.parent),
            Operation::ReadDirectory { plus, .. } => plus && place.parent == directory,
            _ => false,
        };
        let mut state = self.state.lock();
        state.is_raced |= state.guarded.iter().any(is_named);
    }

    fn answer(self: &Arc<Self>, request: &Request<'_>, reply: Reply) {
        let inode = self.view.inode_of(request.inode);
        let mut state = self.state.lock();
        let is_playing = state.script.is_some();
        let is_shown = state
            .script
            .as_ref()
            .is_some_and(|script| script.is_touch || script.names.iter().all(|(place, _)| state.shown.contains(place)));
        let result = match request.operation {
            Operation::Lookup { name } => match self.look_up(&mut state, inode, name) {
                Ok(node) if self.view.cache().files().is_open(node.inode) => {
                    drop(state);
                    let this = self.clone();
                    let entry = move |found: Option<_>| this.entry(node, found.unwrap_or_else(|| this.ignored(node)));
                    return self.view.answer_as_committed(reply.to(request.caller), node.inode, false, entry);
                }
                found => found.map(|node| self.entry(node, self.attributes(&state, node))),
            },
            Operation::GetAttributes { .. } if self.view.cache().files().is_open(inode) => {
                drop(state);
                let (this, file) = (self.clone(), Node { inode, kind: FileKind::File });
                let answer = move |found: Option<_>| uncached(found.unwrap_or_else(|| this.ignored(file)));
                return self.view.answer_as_committed(reply.to(request.caller), inode, false, answer);
            }
            Operation::GetAttributes { .. } => self.answer_attributes(&state, inode),
            // Unlike "no ACL", the kernel does not cache this answer. It then checks the caller's capabilities.
            Operation::GetXattr { name, .. } if name.starts_with(b"system.") => Err(Errno::ACCESS),
            Operation::GetXattr { .. } => Err(Errno::NODATA),
            Operation::Flush { .. } | Operation::SetLock { .. } => Ok(Answer::Done),
            _ if !is_playing => Err(IDLE),
            _ if !is_shown => Err(refusal(&request.operation)),
            Operation::MakeNode { name, .. } | Operation::MakeDirectory { name, .. } => {
                let created = state.script.as_ref().and_then(|script| script.created);
                if let Some((node, name)) = created.zip(FileName::new(name).ok()) {
                    self.view.cache().aliases().put(node.inode, &Place { parent: inode, name });
                }
                created.map(|node| self.entry(node, self.made_up(node))).ok_or(Errno::INTR)
            }
            Operation::Unlink { .. }
            | Operation::RemoveDirectory { .. }
            | Operation::Rename { .. }
            | Operation::RemoveXattr { .. } => Ok(Answer::Done),
            Operation::Open { .. } => Ok(Answer::Opened(
                HANDLE,
                OpenHints { direct: true, keep_pages: true, skips_flush: true, ..OpenHints::default() },
            )),
            Operation::SetAttributes(_) if is_double(inode) => self.answer_attributes(&state, inode),
            Operation::SetAttributes(_) => {
                drop(state);
                let if_gone = self.made_up(Node { inode, kind: FileKind::File });
                let answer = move |found: Option<_>| uncached(found.unwrap_or(if_gone));
                return self.view.answer_as_committed(reply.to(request.caller), inode, true, answer);
            }
            _ => Err(refusal(&request.operation)),
        };
        drop(state);
        reply.finish(result);
    }

    fn look_up(&self, state: &mut State, parent: InodeId, name: &[u8]) -> Result<Node, Errno> {
        if name == OFFSTAGE_NAME {
            return Ok(OFFSTAGE);
        }
        let place = Place { parent, name: FileName::new(name).map_err(|_| Errno::INTR)? };
        let scripted = state.script.as_ref().and_then(|script| {
            script.names.iter().find(|(known, _)| *known == place).map(|(_, node)| (*node, script.is_touch))
        });
        let node = match scripted {
            Some((node, _)) if !state.is_raced || parent == OFFSTAGE.inode => node,
            Some((_, false)) => return Err(Errno::INTR),
            // Or a directory on the way to the name, which stays where the kernel has it.
            Some((_, true)) | None => Some(self.occupant(&place).ok_or(Errno::INTR)?),
        };
        if let Some(node) = node.filter(|_| parent != OFFSTAGE.inode) {
            self.view.cache().aliases().put(node.inode, &place);
        }
        if scripted.is_some() {
            state.shown.push(place);
        }
        node.ok_or(Errno::NOENT)
    }

    fn entry(&self, node: Node, attributes: Attributes) -> Answer {
        if is_double(node.inode) {
            *self.doubles.lock().entry(node.inode).or_default() += 1;
        } else {
            self.view.cache().known().count_lookup(node.inode, node.kind, attributes.size);
        }
        Answer::Entry(Entry {
            node: node.inode,
            generation: self.view.generation_of(node.inode),
            attributes,
            name_valid: Duration::ZERO,
            attributes_valid: Duration::ZERO,
        })
    }

    /// Subtracts lookups of an inode that the kernel has forgotten, if that is a double.
    fn forget_double(&self, inode: InodeId, count: u64) {
        let mut doubles = self.doubles.lock();
        let Some(left) = doubles.get_mut(&inode) else { return };
        *left = left.saturating_sub(count);
        if *left == 0 {
            doubles.remove(&inode);
            self.view.cache().aliases().remove(inode);
        }
    }

    /// A wrong type would make the kernel fail all further calls on the inode.
    fn answer_attributes(&self, state: &State, inode: InodeId) -> Result<Answer, Errno> {
        let cache = self.view.cache();
        let mut scripted = state.script.iter().flat_map(|script| &script.names).filter_map(|(_, node)| *node);
        let kind = match scripted.find(|node| node.inode == inode) {
            Some(node) => node.kind,
            None if inode == OFFSTAGE.inode || inode == self.view.root() || cache.places().knows(inode) => {
                FileKind::Directory
            }
            None => cache.known().told_kind(inode).ok_or(Errno::INTR)?,
        };
        Ok(uncached(self.attributes(state, Node { inode, kind })))
    }

    /// Attributes for a reply that follows at once.
    fn attributes(&self, state: &State, node: Node) -> Attributes {
        let ancestor = || self.ancestors.lock().get(&node.inode).cloned().flatten();
        if let Some(directory) = self.view.cache().known().told_directory(node.inode).or_else(ancestor) {
            return directory;
        }
        let ignored = self.ignored(node);
        let first = state.script.as_ref().and_then(|script| script.first_attributes.clone());
        let Some(first) = first.filter(|first| first.inode == node.inode) else { return ignored };
        self.view.cache().known().told_size(first.inode, first.size);
        first
    }

    /// Made-up attributes. The kernel ignores the reply that follows at once, if it has the inode.
    fn ignored(&self, node: Node) -> Attributes {
        if let Some(kernel) = self.view.cache().kernel().filter(|_| !is_double(node.inode)) {
            kernel.forget_attributes(node.inode);
        }
        self.made_up(node)
    }

    fn made_up(&self, node: Node) -> Attributes {
        let is_directory = node.kind == FileKind::Directory;
        let time = Timestamp::default();
        Attributes {
            inode: node.inode,
            kind: node.kind,
            mode: if is_directory { 0o700 } else { 0o600 },
            links: 1 + u32::from(is_directory),
            uid: self.owner.0,
            gid: self.owner.1,
            rdev: 0,
            size: 0,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            generation: Generation(1),
            trim_from: None,
            size_bound: 0,
            parent: InodeId(0),
            cuts: 0,
            sparse: false,
            xattrs: false,
        }
    }
}

struct Staged {
    stage: Arc<Stage>,
    inner: Arc<dyn Service>,
}

impl Service for Staged {
    fn serve(&self, request: Request<'_>, reply: Reply) {
        match (&request.operation, self.stage.threads.sender(request.caller.pid)) {
            (Operation::Release { handle: HANDLE }, _) => reply.done(),
            // Such a page is flushed only once the kernel has written all others back, which it does one at a time.
            (Operation::Write { from_cache: true, .. }, _) if self.stage.view.is_shared(request.inode) => {
                self.inner.serve(request, reply)
            }
            // The kernel writes other programs' mapped pages back, and releases their files, in whichever thread it is in.
            (Operation::Write { from_cache: true, .. } | Operation::Release { .. }, _) => {
                let reply = self.stage.delays.apply(&request, reply);
                self.inner.serve(request, reply)
            }
            (Operation::Forget { count }, _) => {
                self.stage.forget_double(request.inode, *count);
                self.inner.serve(request, reply);
            }
            (Operation::BatchForget(forgotten), _) => {
                for (inode, count) in forgotten {
                    self.stage.forget_double(*inode, *count);
                }
                self.inner.serve(request, reply);
            }
            // The performer may be the last to let go of an unmounted file system.
            (Operation::Destroy | Operation::SyncAll, _) => self.inner.serve(request, reply),
            (_, Sender::Performer) => self.stage.answer(&request, reply),
            (_, Sender::Former) => reply.error(refusal(&request.operation)),
            (_, Sender::Program) if is_double(request.inode) => reply.error(Errno::STALE),
            (_, Sender::Program) => {
                self.stage.note_program(&request);
                let inode = self.stage.view.inode_of(request.inode);
                let reply = self.stage.newcomers.observe(inode, &request.operation, reply);
                let reply = self.stage.delays.apply(&request, reply);
                self.inner.serve(request, reply);
            }
        }
    }
}
