//! Brings the copy up to date, one step at a time.
//!
//! The manifest on the disk decides, not the writer's memory. The log goes on only if it ends where the tables were at the
//! previous step. That one rule covers a crash, a failed write, and a disk that was exchanged or has gone back in time.
//!
//! Invariants:
//! * A generation is removed only after the next one is complete and named by the manifest.
//! * Until then both logs grow, so a long base does not hold the copy up.
//! * A copy that was ahead of the tables at the start stays until the storage node has followed the cluster beyond it. If
//!   all servers have gone back in time, their leader refuses the nodes, and that copy is the way back.

use super::base::Base;
use super::disks::{Disk, Disks};
use super::files::{CopyDirectory, ensure_room};
use super::tap::Cut;
use crate::backup::Head;
use holdfast_metadata_core::inspect;
use holdfast_types::{ClusterId, LogIndex, ServerId, ShardId, Term, Timestamp};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::level::Level;
use holdfast_wire::metadata_copy::Manifest;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// A shorter log never calls for a new base, so that small tables are not rewritten every few seconds.
pub(super) const LOG_BYTES_MIN: u64 = 4 << 20;
/// The manifest of an idle server is rewritten this often, because a restore judges a copy's age by it.
const REFRESH_SECONDS: u64 = 3;
/// A watermark that was stored this long after a copy was last current is not from the moments before a crash.
const WITNESS_SECONDS: i64 = REFRESH_SECONDS as i64 + 2;
/// After a base has failed, the next waits this many times as long as that one took.
const RETRY_FACTOR: u32 = 3;

type Position = [(LogIndex, Term); 2];

/// The server's state at a step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Standing {
    /// Whether it is admitted, and level with the leaders of both shards.
    pub(crate) is_current: bool,
    pub(crate) level: Level,
    pub(crate) now: Timestamp,
}

/// Whose copy it is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) cluster: ClusterId,
    pub(super) server: ServerId,
    pub(super) shard: ShardId,
}

/// A generation whose base is being written.
struct Next {
    directory: CopyDirectory,
    manifest: Manifest,
    base: Base,
}

/// Keeps one server's copy.
pub(super) struct Writer {
    owner: Owner,
    disks: Disks,
    /// Where the tables were at the last cut.
    position: Position,
    /// Where they were at the start, until this writer has stored a cut.
    start: Option<Position>,
    /// The disk in use. The others are left alone, because one of them may hang.
    disk: Option<PathBuf>,
    /// The disks on which a step has failed. They get their turn again after all others.
    failed: Vec<PathBuf>,
    next: Option<Next>,
    /// When the last base was begun, unless it has succeeded.
    attempted: Option<Instant>,
    /// Why it has failed, and when the next may begin.
    failure: Option<(String, Instant)>,
}

impl Writer {
    /// `first` shows the tables before any change.
    pub(super) fn new(owner: Owner, disks: Disks, first: &Cut) -> Self {
        // The core reports a table that cannot be read. No manifest has the position of an empty one.
        let position = position_of(first).unwrap_or_default();
        Self {
            owner,
            disks,
            position,
            start: Some(position),
            disk: None,
            failed: Vec::new(),
            next: None,
            attempted: None,
            failure: None,
        }
    }

    /// Takes a cut if a disk is usable, and stores it. On success, the copy durably has all changes before the cut.
    pub(super) fn step(&mut self, cut: impl FnOnce() -> Option<Cut>, standing: Standing) -> Result<(), String> {
        // Without a disk the changes stay queued, so a short absence costs no new base.
        let (disk, store) = self.choose_disk().inspect_err(|_| self.next = None)?;
        let cut = cut().ok_or("the server has stopped")?;
        match self.store(&store, cut, standing) {
            Ok(true) => {
                self.start = None;
                Ok(())
            }
            Ok(false) => Err(match &self.failure {
                _ if self.is_protected(&store) => "its former copy is newer than its tables were at its start".into(),
                Some((reason, _)) if self.next.is_none() => reason.clone(),
                Some(_) | None => "a new copy is being written".into(),
            }),
            Err(error) => {
                let reason = format!("{}: {error}", disk.display());
                let pause = self.attempted.take().map(|begun| begun.elapsed() * RETRY_FACTOR).unwrap_or_default();
                self.failure = Some((reason.clone(), Instant::now() + pause));
                self.next = None;
                CopyDirectory::new(&store, self.owner.shard).sweep();
                self.disk = None;
                self.failed.push(disk);
                Err(reason)
            }
        }
    }

    /// Returns a disk and its store. It prefers the one in use, then one whose log can go on, and then a
    /// sound one with a former copy.
    fn choose_disk(&mut self) -> Result<(PathBuf, PathBuf), String> {
        let mut configured = self.disks.configured();
        let usable = |disk: &Disk| disk.store().map(|store| (disk.path.clone(), store));
        if let Some(Ok(same)) = configured.iter().find(|disk| Some(&disk.path) == self.disk.as_ref()).map(usable) {
            return Ok(same);
        }
        configured.sort_by_key(|disk| self.failed.iter().rposition(|path| *path == disk.path));
        self.failed = configured.iter().map(|disk| disk.path.clone()).filter(|it| self.failed.contains(it)).collect();
        let all: Vec<_> = configured.iter().map(usable).collect();
        let goes_on = |(_, store): &&(PathBuf, PathBuf)| self.continued(store).is_some();
        let has_former = |(disk, store): &&(PathBuf, PathBuf)| {
            !self.failed.contains(disk) && CopyDirectory::new(store, self.owner.shard).manifest().is_some()
        };
        let each = || all.iter().flatten();
        let Some(chosen) = each().find(goes_on).or_else(|| each().find(has_former)).or(each().next()).cloned() else {
            return Err(all.into_iter().find_map(Result::err).unwrap_or_else(|| "its host has no data disk".into()));
        };
        self.disk = Some(chosen.0.clone());
        Ok(chosen)
    }

    /// The manifest in a store, if its log ends at the last cut. Tables that have gone back in time may reach the same
    /// position with other rows.
    fn continued(&self, store: &Path) -> Option<Manifest> {
        self.own_manifest(store).filter(|found| found.at == self.position && !self.was_ahead(found))
    }

    /// Whether the copy in a store may have changes that the cluster has lost.
    fn is_protected(&self, store: &Path) -> bool {
        let Some(former) = self.own_manifest(store).filter(|former| self.was_ahead(former)) else { return false };
        let witnessed_from = former.current_at.seconds.saturating_add(WITNESS_SECONDS);
        self.disks.last_watermark().is_some_and(|stored| stored <= witnessed_from)
    }

    /// Whether a copy from before this start was ahead of the tables.
    fn was_ahead(&self, former: &Manifest) -> bool {
        self.start.is_some_and(|start| (0..2).any(|slot| former.at[slot].0 > start[slot].0))
    }

    fn own_manifest(&self, store: &Path) -> Option<Manifest> {
        let found = CopyDirectory::new(store, self.owner.shard).manifest()?;
        (Owner { cluster: found.cluster, server: found.server, shard: found.shard } == self.owner).then_some(found)
    }

    /// Returns whether the copy has the cut.
    fn store(&mut self, store: &Path, cut: Cut, standing: Standing) -> io::Result<bool> {
        let directory = CopyDirectory::new(store, self.owner.shard);
        let mut kept = self.continued(store).filter(|_| cut.changes.is_some());
        self.next.take_if(|next| cut.changes.is_none() || next.directory != directory);
        let at = position_of(&cut);
        self.position = *at.as_ref().unwrap_or(&Position::default());
        let at = at?;
        let changes = cut.changes.as_deref().unwrap_or_default();

        if let Some(manifest) = &mut kept {
            let is_aged = manifest.current_at.seconds.abs_diff(standing.now.seconds) >= REFRESH_SECONDS;
            if !changes.is_empty() || (is_aged && standing.is_current) {
                directory.append(manifest, changes)?;
                advance(manifest, at, standing);
                directory.commit(manifest)?;
            }
        }
        if let Some(next) = &mut self.next {
            directory.append(&mut next.manifest, changes)?;
            advance(&mut next.manifest, at, standing);
            let Some(written) = next.base.poll() else { return Ok(kept.is_some()) };
            next.manifest.base_bytes = written?;
            directory.commit(&next.manifest)?;
            (self.next, self.attempted, self.failure) = (None, None, None);
            self.remove_former(store);
            return Ok(true);
        }
        let is_due = kept.as_ref().is_none_or(|kept| kept.log_bytes > kept.base_bytes.max(LOG_BYTES_MIN));
        let may_begin = self.failure.as_ref().is_none_or(|(_, retry)| *retry <= Instant::now());
        if is_due && may_begin && standing.is_current && !self.is_protected(store) {
            directory.sweep();
            match ensure_room(store, directory.manifest().map_or(0, |former| former.base_bytes)) {
                // The log needs less room than a base, so it goes on.
                Err(_) if kept.is_some() => {}
                room => room.and_then(|()| self.begin(directory, cut, standing))?,
            }
        }
        Ok(kept.is_some())
    }

    /// Begins a generation whose base is the cut.
    fn begin(&mut self, directory: CopyDirectory, cut: Cut, standing: Standing) -> io::Result<()> {
        let Owner { cluster, server, shard } = self.owner;
        let manifest = Manifest {
            cluster,
            server,
            shard,
            rows_format: crate::format::of_level(standing.level),
            generation: crate::disk::draw()?,
            base_bytes: 0,
            log_bytes: 0,
            at: self.position,
            current_at: standing.now,
            extensions: Extensions::default(),
        };
        self.attempted = Some(Instant::now());
        let file = directory.begin(manifest.generation)?;
        let [of_cluster, of_volumes] = cut.views;
        let tables = [(ShardId::CLUSTER, of_cluster), (shard, of_volumes)];
        let base = Base::start(file, directory.path().into(), Head::of_copy(&manifest), tables)?;
        self.next = Some(Next { directory, manifest, base });
        Ok(())
    }

    /// Removes the former generation, which may be on another disk. A disk that has failed is left alone. So is one that
    /// awaits its conversion, which must find the plain copy to overwrite it.
    fn remove_former(&self, store: &Path) {
        CopyDirectory::new(store, self.owner.shard).sweep();
        let others = self.disks.configured().into_iter().filter(|disk| Some(&disk.path) != self.disk.as_ref());
        for other in others.filter(|disk| !self.failed.contains(&disk.path)).filter_map(|disk| disk.store().ok()) {
            let former = CopyDirectory::new(&other, self.owner.shard);
            // A restore prefers the newer copy, so one that stays only takes space.
            let _ = std::fs::remove_dir_all(former.path());
        }
    }
}

/// Records that the log ends at a cut.
fn advance(manifest: &mut Manifest, at: Position, standing: Standing) {
    manifest.at = at;
    manifest.rows_format = manifest.rows_format.max(crate::format::of_level(standing.level));
    if standing.is_current {
        manifest.current_at = standing.now;
    }
}

fn position_of(cut: &Cut) -> io::Result<Position> {
    let applied = |slot: usize| inspect::applied(&*cut.views[slot]).map(|at| (at.index, at.term));
    Ok([applied(0).map_err(io::Error::other)?, applied(1).map_err(io::Error::other)?])
}
