//! Makes the kernel follow a directory that another host has moved while it is in use here.
//!
//! No notification moves a name. But when a lookup finds a directory that the kernel has elsewhere, the kernel moves it
//! to the new place (`d_splice_alias`). So the mount walks the new path itself:
//!
//! * Before the kernel follows `..`, it checks the directory's permissions, which a rename has invalidated. If the
//!   attributes show another parent, the mount walks before it replies.
//! * A `rename` or `rmdir` that looks the directory up holds a lock that the move needs, so the kernel retries the call
//!   (`__d_unalias`). The mount makes the retry check the new parent's permissions, and walks before it replies.
//! * `getcwd(2)` sends no request. So while a name has no lease, the mount checks the places of the working
//!   directories that it sees in `/proc`. One that was removed loses its name.
//! * A lookup of the old name can fail just after another lookup has moved the directory. The kernel then drops the new
//!   name (`d_invalidate`), and only `/proc` shows that.

use super::common::Common;
use super::retries::is_gone;
use super::view::{MountView, inode_on};
use crate::browse::numbers::is_of_snapshot;
use crate::cache::{Cache, Place};
use crate::callers::{Callers, WorkingDirectory};
use crate::device::kernel;
use crate::pool;
use crate::volume::Volume;
use holdfast_client::{Call, ClientError, Reply as Answered};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{Attributes, FileKind};
use rustix::fd::OwnedFd;
use rustix::fs::{Dev, Mode, OFlags};
use rustix::io::Errno;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// How long a request waits for the walk. The walk may need a directory's lock that the request's caller holds.
const WALK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the search for a path waits for each answer of the cluster.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A longer path has no room in `PATH_MAX`. Concurrent renames can also make the search go in a circle.
const DEPTH_MAX: usize = 2048;
/// How often the mount searches for a directory's path, if other hosts keep changing it before the walk ends.
const SEARCHES_MAX: u32 = 5;
/// The kernel fails a lookup with `ESTALE` if it cannot lock the old parent at once (`__d_unalias`).
const WALKS_MAX: u32 = 20;
const WALK_PAUSE: Duration = Duration::from_millis(5);
const ENTRIES_AT_ONCE: u32 = 4096;

/// A directory and the place that it has now.
struct Step {
    directory: InodeId,
    place: Place,
    /// The kernel may have it elsewhere.
    has_moved: bool,
}

/// Corrects the places of the kernel's directories.
pub(super) struct RemoteRenames {
    volume: Arc<dyn Volume>,
    view: Arc<MountView>,
    cache: Arc<Cache>,
}

impl RemoteRenames {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self { volume: common.volume.clone(), view: common.view.clone(), cache: common.cache.clone() })
    }

    /// Records a lookup that is about to show the kernel a directory in another parent than it may have.
    pub fn note_arrival(&self, found: &Attributes, parent: InodeId, thread: u32) {
        if found.kind != FileKind::Directory {
            return;
        }
        let directory = found.inode;
        let places = self.cache.places();
        self.cache.attributes().detect_inherited(directory);
        let may_move = match places.knows(directory) {
            true => places.has_other_parent(directory, parent),
            false => self.cache.known().kind(directory).is_some(),
        };
        if may_move
            && places.arrives(directory, parent, thread)
            && let Some(kernel) = self.cache.kernel()
        {
            kernel.forget_attributes(parent);
        }
    }

    /// Whether the mount must walk before it sends these attributes to a thread.
    pub fn needs_walk(&self, attributes: &Attributes, thread: u32) -> bool {
        let places = self.cache.places();
        attributes.kind == FileKind::Directory
            && attributes.links > 0
            && places.needs_walk(attributes.inode, attributes.parent)
            && !places.is_walker(thread)
    }

    /// Moves a directory and those that have arrived in it, then calls `then`. `thread` waits for its attributes.
    pub fn follow_then(self: &Arc<Self>, attributes: &Attributes, thread: u32, then: impl FnOnce() + Send + 'static) {
        let Attributes { inode: directory, parent, .. } = *attributes;
        let this = self.clone();
        pool::run(move || {
            // Such a caller follows no `..` any more, and may hold locks.
            if Callers::host().is_past_path_walk(thread) == Ok(true) {
                return then();
            }
            let (done, finished) = mpsc::channel::<()>();
            pool::run(move || {
                let places = this.cache.places();
                if places.has_other_parent(directory, parent) {
                    this.follow(directory, true);
                }
                for arrival in places.arrivals(directory) {
                    this.follow(arrival, true);
                    places.confirm(arrival, directory);
                }
                drop(done);
            });
            let _ = finished.recv_timeout(WALK_TIMEOUT);
            then();
        });
    }

    /// Starts a check of the working directories, if one is due.
    pub fn sweep(self: &Arc<Self>) {
        if !self.cache.places().begin_check(Instant::now()) {
            return;
        }
        let this = self.clone();
        pool::run(move || {
            let in_use = this
                .view
                .get()
                .device
                .and_then(|device| Callers::host().working_directories(device).ok())
                .unwrap_or_default();
            // Nothing moves in a snapshot.
            let live = in_use.into_iter().filter(|found| !is_of_snapshot(found.directory));
            for WorkingDirectory { directory, is_nameless } in live {
                if is_nameless || !this.is_pinned_by_leases(directory) {
                    this.follow(directory, is_nameless);
                }
            }
            this.cache.places().end_check();
        });
    }

    /// Whether leases show that a directory and all above it are where the kernel has them.
    pub fn is_pinned_by_leases(&self, mut directory: InodeId) -> bool {
        for _ in 0..DEPTH_MAX {
            if directory == self.view.get().root {
                return true;
            }
            match self.cache.places().of(directory) {
                Some(place) if self.is_leased_at(directory, &place) => directory = place.parent,
                _ => return false,
            }
        }
        false
    }

    fn is_leased_at(&self, directory: InodeId, place: &Place) -> bool {
        self.volume.leased_name(place.parent, &place.name).is_some_and(|(found, _)| found == Some(directory))
    }

    /// Brings a directory and all above it to their places in the kernel. Blocks.
    ///
    /// `may_be_elsewhere`: the kernel may not have the directory at its recorded place.
    fn follow(&self, directory: InodeId, may_be_elsewhere: bool) {
        for attempt in 0..SEARCHES_MAX {
            match self.path_to(directory) {
                Some(path) if self.follow_path(&path, directory, may_be_elsewhere || attempt > 0) => return,
                None if self.is_removed(directory) => {
                    self.drop_name(directory);
                    break;
                }
                // A directory of the path has moved meanwhile or has left the mount, or the cluster does not answer.
                Some(_) | None => {}
            }
        }
        self.cache.places().remove(directory);
    }

    /// Returns whether the kernel now has the directory at the end of this path.
    fn follow_path(&self, path: &[Step], directory: InodeId, may_be_elsewhere: bool) -> bool {
        let is_unleased = |step: &Step| !self.is_leased_at(step.directory, &step.place);
        let has_moved = path.iter().any(|step| step.has_moved);
        let must_walk = may_be_elsewhere || has_moved;
        let is_followed = !must_walk || self.walk(path, directory);
        // Without a walk the places are recorded already, and a local rename may have changed them since.
        if must_walk && is_followed {
            for step in path {
                self.cache.places().put(step.directory, &step.place);
            }
        }
        // The next check repeats a failed walk, and sees whether a late lookup of the old name has undone this one.
        if has_moved || (self.volume.cache_ttl().is_zero() && path.iter().any(is_unleased)) {
            self.cache.names().doubt_places();
        }
        is_followed
    }

    /// Blocks.
    pub fn is_removed(&self, inode: InodeId) -> bool {
        match self.try_blocking(Call::GetAttributes { inode }) {
            Some(Ok(Answered::Attributes(attributes))) => attributes.links == 0,
            Some(Err(error)) => is_gone(&error),
            _ => false,
        }
    }

    /// Makes the kernel drop the name of a removed directory.
    fn drop_name(&self, directory: InodeId) {
        let Some(place) = self.cache.places().of(directory) else { return };
        if let Some(mut path) = self.path_to(place.parent) {
            // A notification could hit a new directory of that name.
            path.push(Step { directory, place: place.clone(), has_moved: true });
            self.walk(&path, directory);
        }
        // The parent may also have gone during the walk.
        if let Some(kernel) = self.cache.kernel().filter(|_| self.is_removed(place.parent)) {
            kernel.drop_name(place.parent, place.name.as_bytes());
        }
    }

    /// The names from the mounted directory down to this one, as the cluster has them. Blocks.
    pub fn path_of(&self, directory: InodeId) -> Option<Vec<Vec<u8>>> {
        Some(self.path_to(directory)?.iter().map(|step| step.place.name.as_bytes().to_vec()).collect())
    }

    /// The steps from the mounted directory down to this one.
    fn path_to(&self, mut directory: InodeId) -> Option<Vec<Step>> {
        let mut path = Vec::new();
        while directory != self.view.get().root {
            if directory == InodeId::ROOT || path.len() == DEPTH_MAX {
                return None;
            }
            let step = match self.cache.places().of(directory).filter(|place| self.is_at(directory, place)) {
                Some(place) => Step { directory, place, has_moved: false },
                None => Step { directory, place: self.find(directory)?, has_moved: true },
            };
            directory = step.place.parent;
            path.push(step);
        }
        path.reverse();
        Some(path)
    }

    fn is_at(&self, directory: InodeId, place: &Place) -> bool {
        let found = self.call_blocking(place.lookup());
        matches!(found, Some(Answered::Attributes(found)) if found.inode == directory)
    }

    /// Searches a directory's parent for its name.
    fn find(&self, directory: InodeId) -> Option<Place> {
        let Answered::Attributes(Attributes { parent, .. }) =
            self.call_blocking(Call::GetAttributes { inode: directory })?
        else {
            return None;
        };
        let mut after = 0;
        loop {
            let call = Call::ReadDirectory { inode: parent, after, limit: ENTRIES_AT_ONCE, plus: false };
            let Answered::Directory { entries, end, .. } = self.call_blocking(call)? else { return None };
            if let Some(entry) = entries.iter().find(|entry| entry.inode == directory) {
                return Some(Place { parent, name: entry.name.clone() });
            }
            after = entries.last().filter(|_| !end)?.cookie;
        }
    }

    fn call_blocking(&self, call: Call) -> Option<Answered> {
        self.try_blocking(call)?.ok()
    }

    /// `None` if the cluster does not answer in time.
    fn try_blocking(&self, call: Call) -> Option<Result<Answered, ClientError>> {
        let (sender, answer) = mpsc::channel();
        let id = self.volume.call(call, Box::new(move |result| drop(sender.send(result))));
        answer.recv_timeout(CALL_TIMEOUT).inspect_err(|_| self.volume.cancel(id)).ok()
    }

    /// Looks a path up through the kernel. Returns whether it led to `directory`.
    fn walk(&self, path: &[Step], directory: InodeId) -> bool {
        let Some(point) = self.view.point() else { return false };
        let Some(device) = self.view.get().device else { return false };
        let names: Vec<&FileName> = path.iter().map(|step| &step.place.name).collect();
        for _ in 0..WALKS_MAX {
            match kernel::without_descriptors(|| self.cache.places().walking(|| open_path(point, device, &names))) {
                Ok(Err(Errno::STALE)) => std::thread::sleep(WALK_PAUSE),
                Ok(found) => return found == Ok(directory),
                Err(_) => return false,
            }
        }
        false
    }
}

/// Opens directories one below the other, from a mount point that still has this device. Returns the last one.
fn open_path(point: &Path, device: Dev, names: &[&FileName]) -> Result<InodeId, Errno> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let inode_of = |directory: &OwnedFd| inode_on(device, directory).ok_or(Errno::XDEV);
    let mut directory = rustix::fs::open(point, flags, Mode::empty())?;
    for name in names {
        inode_of(&directory)?;
        directory = rustix::fs::openat(&directory, name.as_bytes(), flags, Mode::empty())?;
    }
    inode_of(&directory)
}
