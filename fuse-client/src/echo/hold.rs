//! The performer's hold on the file system, and the directories that it has open.
//!
//! While the performer has a mount of its own, `umount` succeeds but does not wait for the mount's last flush. While it
//! uses the mount point, `umount` fails. Hence the invariants:
//! * It holds nothing between two batches of changes, and lets go after [`HOLD_MAX`].
//! * It takes a mount of its own only while the mount is not exposed, and no exposure begins until it has let go (see
//!   [`super::delays`]).
//! * It uses the mount point only after an exposure of [`FLUSH_WAIT`], or if it lacks the privilege to mount.

use super::anchor::{Anchor, Route};
use super::delays::IsFlushed;
use super::performer::{Directories, Performer};
use super::stage::{OFFSTAGE, OFFSTAGE_NAME, Script, Stage};
use crate::cache::Place;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::changes::Node;
use holdfast_wire::namespace::FileKind;
use rustix::io::{Errno, Result};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// An unmounted file system lives on for at most this long.
const HOLD_MAX: Duration = Duration::from_millis(200);
/// How long the performer waits for a flush before it uses the mount point. Closed files take about 10 ms.
const FLUSH_WAIT: Duration = Duration::from_millis(100);
const FLUSH_POLL: Duration = Duration::from_millis(5);
/// An exposure that was last seen this long ago is taken to have ended.
const EXPOSURE_MEMORY: Duration = Duration::from_secs(1);
/// How long the performer waits for a flush if the mount point is gone. The leader then drops its subscription anyway.
const ENTER_TIMEOUT: Duration = Duration::from_secs(30);
/// The most open directories, well below the usual limit of descriptors. A deeper directory is still opened.
const OPEN_MAX: usize = 256;
/// A longer path has no room in `PATH_MAX`.
pub(super) const DEPTH_MAX: usize = 2048;

/// How long the performer keeps its way in, within [`HOLD_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stay {
    /// It makes way for programs, whose replies it delays.
    UntilExposed,
    /// It frees the mount point as soon as it can.
    WhileExposed,
    /// It has no other way in, so programs wait for their flushes.
    Throughout,
}

/// The performer, and its way into the file system.
pub(super) struct Hold {
    stage: Arc<Stage>,
    performer: Performer,
    anchor: Anchor,
    is_flushed: IsFlushed,
    /// When it has entered.
    entered: Option<(Instant, Stay)>,
    /// When the present exposure was seen first and last.
    exposure: Option<(Instant, Instant)>,
    open: HashSet<InodeId>,
}

impl Hold {
    pub fn new(stage: Arc<Stage>, anchor: Anchor, is_flushed: IsFlushed) -> std::io::Result<Self> {
        let (performer, thread) = Performer::start()?;
        stage.threads().begin(thread);
        Ok(Self { stage, performer, anchor, is_flushed, entered: None, exposure: None, open: HashSet::new() })
    }

    pub fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Directories) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.performer.run(job)
    }

    /// For how long the mount has been exposed. Only the `umount` of a `fuseblk` mount waits for a flush.
    fn exposed_for(&mut self) -> Option<Duration> {
        let now = Instant::now();
        let earlier = self.exposure.take().filter(|(_, last)| now - *last < EXPOSURE_MEMORY);
        if self.anchor.mount.block_device().is_some() && self.stage.delays().is_exposed(&self.is_flushed) {
            self.exposure = Some((earlier.map_or(now, |(first, _)| first), now));
        }
        self.exposure.map(|(first, _)| now - first)
    }

    /// Opens the mounted directory, or keeps it open. Call this before each echo.
    pub fn enter(&mut self) -> Result<()> {
        let outdated = if self.exposed_for().is_some() { Stay::UntilExposed } else { Stay::WhileExposed };
        if self.entered.is_some_and(|(since, stay)| since.elapsed() < HOLD_MAX && stay != outdated) {
            return Ok(());
        }
        self.leave();
        let begun = Instant::now();
        while begun.elapsed() < ENTER_TIMEOUT {
            while self.exposed_for().is_some_and(|length| length < FLUSH_WAIT) {
                std::thread::sleep(FLUSH_POLL);
            }
            if self.hide(Duration::ZERO) {
                return self.enter_hidden(Stay::UntilExposed);
            }
            if self.enter_by(Route::Direct, Stay::WhileExposed).is_ok() {
                return Ok(());
            }
            if self.hide(FLUSH_WAIT) {
                return self.enter_hidden(Stay::Throughout);
            }
            // The servers may be stalled, and programs must not wait for them.
            std::thread::sleep(FLUSH_WAIT);
        }
        Err(Errno::TIMEDOUT)
    }

    /// Delays programs' changes from now on. Gives that up and returns false if the mount stays exposed.
    fn hide(&mut self, timeout: Duration) -> bool {
        if self.anchor.mount.block_device().is_some() {
            self.stage.delays().begin_hiding(self.is_flushed.clone());
        }
        let begun = Instant::now();
        while self.exposed_for().is_some() {
            if begun.elapsed() >= timeout {
                self.stage.delays().end_hiding();
                return false;
            }
            std::thread::sleep(FLUSH_POLL);
        }
        true
    }

    fn enter_hidden(&mut self, stay: Stay) -> Result<()> {
        self.enter_by(Route::Fresh, stay).or_else(|_| self.enter_by(Route::Clone, stay)).or_else(|_| {
            self.stage.delays().end_hiding();
            self.enter_by(Route::Direct, stay)
        })
    }

    fn enter_by(&mut self, route: Route, stay: Stay) -> Result<()> {
        let (anchor, root) = (self.anchor.clone(), self.stage.view().root());
        self.run(move |directories| directories.enter(&anchor, route, root))?;
        self.entered = Some((Instant::now(), stay));
        self.open.insert(root);
        Ok(())
    }

    /// Closes everything.
    pub fn leave(&mut self) {
        self.entered = None;
        self.close(|_| true);
        self.stage.delays().end_hiding();
    }

    /// Closes the directories that `is_closed` selects.
    pub fn close(&mut self, is_closed: impl Fn(InodeId) -> bool + Send + 'static) {
        if self.open.extract_if(|directory| is_closed(*directory)).count() > 0 {
            let _ = self.run(move |directories| {
                directories.retain(|directory| !is_closed(directory));
                Ok(())
            });
        }
    }

    /// The recorded way from the mounted directory down to this one.
    pub fn path_to(&self, mut directory: InodeId) -> Option<Vec<(Place, InodeId)>> {
        let view = self.stage.view();
        let mut path = Vec::new();
        while directory != view.root() && !self.open.contains(&directory) {
            let place = view.cache().places().of(directory).filter(|_| path.len() < DEPTH_MAX)?;
            let parent = place.parent;
            path.push((place, std::mem::replace(&mut directory, parent)));
        }
        path.reverse();
        Some(path)
    }

    /// Opens a directory where the kernel has it.
    pub fn open(&mut self, directory: InodeId) -> Result<()> {
        if directory == OFFSTAGE.inode {
            return self.descend(self.stage.view().root(), OFFSTAGE_NAME.to_vec(), directory);
        }
        if self.open.len() >= OPEN_MAX {
            // The next echo starts afresh.
            self.entered = None;
        }
        for (place, directory) in self.path_to(directory).ok_or(Errno::NOENT)? {
            self.descend(place.parent, place.name.as_bytes().to_vec(), directory)?;
        }
        Ok(())
    }

    /// Opens a removed directory, which has no place.
    pub fn open_removed(&mut self, directory: InodeId) -> Result<()> {
        self.open(OFFSTAGE.inode)?;
        let place = offstage(directory, false);
        let name = place.name.as_bytes().to_vec();
        let names = vec![(place, Some(Node { inode: directory, kind: FileKind::Directory }))];
        let script = Script { names, ..Script::default() };
        self.stage.clone().aside(script, || self.descend(OFFSTAGE.inode, name, directory))
    }

    fn descend(&mut self, parent: InodeId, name: Vec<u8>, directory: InodeId) -> Result<()> {
        if !self.open.contains(&directory) {
            self.run(move |directories| directories.descend(parent, &name, directory))?;
            self.open.insert(directory);
        }
        Ok(())
    }
}

/// The name of an inode in the offstage directory, or its second name for a rename within it.
pub(super) fn offstage(inode: InodeId, is_second: bool) -> Place {
    let name = format!("{}{}", inode.0, if is_second { "+" } else { "" });
    Place { parent: OFFSTAGE.inode, name: FileName::new(name.as_bytes()).expect("digits are a name") }
}
