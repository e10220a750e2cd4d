//! The writer's threads. Each takes a file that no other is using, makes a few calls on it, and records them.

use super::content::{CELL_BYTES, fill};
use super::history::{History, Kind, Look, Place, State};
use crate::jobs::process::{APPEND, Exit, File, Process, WRITE, name};
use bytes::Bytes;
use holdfast_client_core::{Call, Reply};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::prng::Prng;
use holdfast_types::size::MIB;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::acl::{ACCESS, Acl};
use holdfast_wire::namespace::{FileKind, NewNode, RenameMode, SetAttributes, SetTime, XattrMode};
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// The kernel passes a longer write on in pieces of this size.
const PIECE_CELLS: u64 = MIB / CELL_BYTES;
/// The large files of one job. Each costs as much to write and read as all its small ones.
const LARGE_FILES_MAX: u32 = 2;
/// A sync may leave a file's time to the write-back, which has a delay of 1 s.
const TIMES_COMMITTED_WITHIN: Duration = Duration::from_millis(1_200);
/// Programs set times in 2001 or 2096, which no clock of the simulator shows.
const EPOCHS: [i64; 3] = [1_000_000_000, 1_000_000_000, 4_000_000_000];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Act {
    Save,
    /// Sets a new file's attributes first, and then only writes and closes it.
    SavePrivate,
    Mark,
    Mkdir,
    Symlink,
    Edit(Edit),
    SetAttribute,
    Rename,
    /// Saves a new file, and renames it over another.
    Replace,
    Link,
    Unlink,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Edit {
    Overwrite,
    Patch,
    Append,
    OverwriteAndAppend,
    Rewrite,
    Resize,
}

const ACTS: [Act; 17] = [
    Act::Save,
    Act::SavePrivate,
    Act::Mark,
    Act::Mkdir,
    Act::Symlink,
    Act::Edit(Edit::Overwrite),
    Act::Edit(Edit::Patch),
    Act::Edit(Edit::Patch),
    Act::Edit(Edit::Append),
    Act::Edit(Edit::OverwriteAndAppend),
    Act::Edit(Edit::Rewrite),
    Act::Edit(Edit::Resize),
    Act::SetAttribute,
    Act::Rename,
    Act::Replace,
    Act::Link,
    Act::Unlink,
];

/// What the threads of one job share.
pub(super) struct Work {
    history: Rc<History>,
    /// Most jobs draw only a few kinds, because a call that waits for earlier changes hides those that should.
    acts: Vec<Act>,
    /// How often in 100 a thread changes an attribute of an open file, or syncs one.
    attributes_percent: u64,
    syncs_percent: u64,
    large_files_left: Cell<u32>,
    directories: RefCell<Vec<InodeId>>,
    /// The objects that exist and that no thread is using.
    idle: RefCell<Vec<usize>>,
}

impl Work {
    pub(super) fn draw(prng: &mut Prng, root: InodeId, history: Rc<History>) -> Self {
        let some = (0..prng.between(2, 5)).map(|_| *prng.pick(&ACTS)).collect();
        let (acts, attributes_percent) = match prng.below(6) {
            0 => (vec![Act::SavePrivate], 0),
            1 => (ACTS.into(), 20),
            _ => (some, *prng.pick(&[0, 0, 20, 60])),
        };
        Self {
            history,
            acts,
            attributes_percent,
            syncs_percent: *prng.pick(&[0, 0, 0, 5]),
            large_files_left: Cell::new(if prng.chance(1, 4) { LARGE_FILES_MAX } else { 0 }),
            directories: RefCell::new(vec![root]),
            idle: RefCell::default(),
        }
    }

    /// Makes some durable directories and files.
    pub(super) async fn prepare(&self, process: &mut Process) -> Exit<()> {
        for _ in 0..process.prng.below(3) {
            self.act(process, Act::Mkdir).await?;
        }
        for _ in 0..process.prng.between(4, 12) {
            self.act(process, Act::Save).await?;
        }
        self.sync(process).await?;
        process.sleep(TIMES_COMMITTED_WITHIN).await;
        self.history.settled.set(process.round.next_number());
        Ok(())
    }

    /// The program of one thread.
    pub(super) async fn run(&self, process: &mut Process) -> Exit<()> {
        while process.step().await {
            let act = *process.prng.pick(&self.acts);
            self.act(process, act).await?;
            if process.prng.chance(self.syncs_percent, 400) {
                self.sync(process).await?;
            }
        }
        Ok(())
    }

    async fn sync(&self, process: &Process) -> Exit<()> {
        let began = process.round.next_number();
        process.call(Call::SyncAll).await?;
        self.history.syncs.borrow_mut().push((began, process.round.next_number()));
        Ok(())
    }

    /// An object whose call has failed stays taken, because its state is unknown.
    async fn act(&self, process: &mut Process, act: Act) -> Exit<()> {
        let taken = match act {
            Act::Save | Act::SavePrivate | Act::Mark | Act::Mkdir | Act::Symlink => None,
            Act::SetAttribute | Act::Rename => self.take(&mut process.prng, |kind| kind != FileKind::Symlink),
            Act::Edit(_) | Act::Replace | Act::Link => self.take(&mut process.prng, |kind| kind == FileKind::File),
            Act::Unlink => self.take(&mut process.prng, |kind| kind != FileKind::Directory),
        };
        let mut thread = Thread { work: self, process, object: taken.unwrap_or_default() };
        match (act, taken) {
            (Act::Mark | Act::SavePrivate, _) => thread.save(act).await?,
            (Act::Mkdir, _) => thread.make(NewNode::Directory).await?,
            (Act::Symlink, _) => thread.make(NewNode::Symlink(Bytes::from_static(b"target"))).await?,
            (Act::Save, _) | (_, None) => thread.save(Act::Save).await?,
            (Act::Edit(edit), Some(_)) => thread.edit(edit).await?,
            (Act::SetAttribute, Some(_)) => thread.set_attribute().await?,
            (Act::Rename, Some(_)) => thread.rename(None).await?,
            (Act::Replace, Some(old)) => {
                thread.save(Act::Save).await?;
                thread.rename(Some(old)).await?;
                self.give_back(old);
            }
            (Act::Link, Some(_)) => thread.link().await?,
            (Act::Unlink, Some(_)) => thread.unlink().await?,
        }
        self.give_back(thread.object);
        Ok(())
    }

    /// Prefers the object that was used last, whose changes may still be buffered.
    fn take(&self, prng: &mut Prng, suits: impl Fn(FileKind) -> bool) -> Option<usize> {
        let (mut idle, objects) = (self.idle.borrow_mut(), self.history.objects.borrow());
        let places: Vec<usize> = (0..idle.len()).filter(|at| suits(objects[idle[*at]].kind)).collect();
        let last = *places.last()?;
        Some(idle.remove(if prng.chance(1, 4) { last } else { *prng.pick(&places) }))
    }

    fn give_back(&self, object: usize) {
        if !self.history.state(object).look.names.is_empty() {
            self.idle.borrow_mut().push(object);
        }
    }
}

/// A thread at work on one object.
struct Thread<'a> {
    work: &'a Work,
    process: &'a mut Process,
    object: usize,
}

impl Thread<'_> {
    fn state(&self) -> State {
        self.work.history.state(self.object)
    }

    fn kind(&self) -> FileKind {
        self.work.history.objects.borrow()[self.object].kind
    }

    fn inode(&self) -> InodeId {
        self.work.history.objects.borrow()[self.object].inode.expect("its create has returned")
    }

    fn begin(&self, kind: Kind, text: String, change: impl FnOnce(&mut State)) -> u64 {
        let began = self.process.round.next_number();
        self.work.history.begin(self.object, began, kind, text, change);
        began
    }

    fn end(&self) {
        self.work.history.amend(self.object, |step| step.returned = Some(self.process.round.next_number()));
    }

    /// Ends a step for which the mount has chosen a time, and asks for that time.
    async fn end_and_stat(&self) -> Exit<()> {
        self.end();
        let mtime = self.process.stat(self.inode()).await?.mtime;
        self.work.history.amend(self.object, |step| step.mtime = Some(mtime));
        Ok(())
    }

    async fn change(&self, text: String, call: Call, change: impl FnOnce(&mut Look)) -> Exit<()> {
        self.begin(Kind::Change, text, |state| change(&mut state.look));
        self.process.call(call).await?;
        self.end();
        Ok(())
    }

    // ---- names ----

    fn new_place(&mut self) -> Place {
        let parent = *self.process.prng.pick(&self.work.directories.borrow());
        (parent, format!("n{}", self.process.round.next_number()))
    }

    fn place_of(&mut self, object: usize) -> Place {
        let places: Vec<Place> = self.work.history.state(object).look.names.into_iter().collect();
        self.process.prng.pick(&places).clone()
    }

    /// Makes a directory or a symlink.
    async fn make(&mut self, node: NewNode) -> Exit<()> {
        let (kind, mode, target) = match &node {
            NewNode::Symlink(target) => (FileKind::Symlink, 0o777, target.clone()),
            _ => (FileKind::Directory, 0o755, Bytes::new()),
        };
        let place = self.new_place();
        self.object = self.work.history.add(kind);
        let look = Look { names: [place.clone()].into(), mode, target, ..Look::default() };
        self.begin(Kind::Change, format!("make {kind:?} {}", place.1), |state| state.look = look);
        let reply = self.process.make(place.0, &place.1, node, None).await?;
        let Reply::Created { attributes, .. } = reply else { unreachable!("a create returned {reply:?}") };
        self.work.history.objects.borrow_mut()[self.object].inode = Some(attributes.inode);
        self.end();
        self.work.directories.borrow_mut().extend((kind == FileKind::Directory).then_some(attributes.inode));
        Ok(())
    }

    /// Renames the object to a new name, or over another file. A directory keeps its parent, so no cycle can form.
    async fn rename(&mut self, over: Option<usize>) -> Exit<()> {
        let from = self.place_of(self.object);
        let to = match over {
            Some(old) => self.place_of(old),
            None if self.kind() == FileKind::Directory => (from.0, self.new_place().1),
            None => self.new_place(),
        };
        self.process.lookup(from.0, &from.1).await?;
        self.process.find(to.0, &to.1).await?;
        let (history, text) = (&self.work.history, format!("rename {} to {}", from.1, to.1));
        let began = self.begin(Kind::Change, text.clone(), |state| {
            state.look.names.remove(&from);
            state.look.names.insert(to.clone());
        });
        if let Some(old) = over {
            history.begin(old, began, Kind::Change, text, |state| _ = state.look.names.remove(&to));
        }
        let (from_name, to_name, mode) = (name(&from.1), name(&to.1), RenameMode::Replace);
        self.process.call(Call::Rename { from_parent: from.0, from_name, to_parent: to.0, to_name, mode }).await?;
        let returned = self.process.round.next_number();
        for object in over.into_iter().chain([self.object]) {
            history.amend(object, |step| step.returned = Some(returned));
        }
        Ok(())
    }

    async fn link(&mut self) -> Exit<()> {
        let place = self.new_place();
        self.process.find(place.0, &place.1).await?;
        let call = Call::Link { inode: self.inode(), parent: place.0, name: name(&place.1) };
        self.change(format!("link as {}", place.1), call, |look| _ = look.names.insert(place)).await
    }

    async fn unlink(&mut self) -> Exit<()> {
        let place = self.place_of(self.object);
        self.process.lookup(place.0, &place.1).await?;
        let call = Call::Unlink { parent: place.0, name: name(&place.1) };
        self.change(format!("unlink {}", place.1), call, |look| _ = look.names.remove(&place)).await
    }

    // ---- attributes ----

    /// A directory gets no extended attribute, because creates in it would then never be buffered.
    async fn set_attribute(&mut self) -> Exit<()> {
        let (inode, number) = (self.inode(), self.process.round.next_number() as u32);
        let mode = self.process.prng.below(0o1000) as u16;
        let kinds = if self.kind() == FileKind::File { 7 } else { 3 };
        match self.process.prng.below(kinds) {
            0 | 1 => {
                let set = SetAttributes { mode: Some(mode), ..SetAttributes::default() };
                let chmod = |look: &mut Look| {
                    look.mode = mode;
                    if let Some(acl) = look.xattrs.get_mut(ACCESS) {
                        *acl = Acl::parse(acl).expect("a valid ACL").with_mode(mode).bytes();
                    }
                };
                self.change(format!("chmod {mode:o}"), Call::SetAttributes { inode, set }, chmod).await
            }
            2 => {
                let set = SetAttributes { uid: Some(number), gid: Some(number), ..SetAttributes::default() };
                let call = Call::SetAttributes { inode, set };
                self.change(format!("chown {number}"), call, |look| look.owner = (number, number)).await
            }
            3 => {
                let acl = Acl::of_mode(mode).granting(number, 4);
                let call = Call::SetAcl { inode, default: false, value: Some(acl.bytes()), clear_set_group_id: false };
                let set = |look: &mut Look| {
                    look.mode = acl.mode();
                    look.xattrs.insert(Bytes::from_static(ACCESS), acl.bytes());
                };
                self.change(format!("set an ACL for {number}"), call, set).await
            }
            4 | 5 => {
                let (name, value) = (Bytes::from_static(b"user.tag"), Bytes::from(number.to_string()));
                let call = Call::SetXattr { inode, name: name.clone(), value: value.clone(), mode: XattrMode::Set };
                self.change(format!("setxattr {number}"), call, |look| _ = look.xattrs.insert(name, value)).await
            }
            _ => self.set_time().await,
        }
    }

    async fn set_time(&mut self) -> Exit<()> {
        let seconds = *self.process.prng.pick(&EPOCHS) + self.process.round.next_number().cast_signed();
        let mtime = Timestamp { seconds, nanos: 0 };
        self.begin(Kind::SetTime, "utimens".into(), |_| {});
        self.work.history.amend(self.object, |step| step.mtime = Some(mtime));
        let set = SetAttributes { mtime: Some(SetTime::At(mtime)), ..SetAttributes::default() };
        self.process.call(Call::SetAttributes { inode: self.inode(), set }).await?;
        self.end();
        Ok(())
    }

    // ---- contents ----

    async fn save(&mut self, act: Act) -> Exit<()> {
        let place = self.new_place();
        self.object = self.work.history.add(FileKind::File);
        let look = Look { names: [place.clone()].into(), mode: 0o755, ..Look::default() };
        self.begin(Kind::Create, format!("create {}", place.1), |state| state.look = look);
        let file = self.process.create(place.0, &place.1).await?;
        self.work.history.objects.borrow_mut()[self.object].inode = Some(file.inode);
        self.end_and_stat().await?;
        for _ in 0..if act == Act::SavePrivate { 3 } else { 0 } {
            self.set_attribute().await?;
        }
        if act != Act::Mark {
            self.linger(file).await?;
            self.write_whole(file).await?;
        }
        self.close(file).await
    }

    /// Fills an empty file: mostly with a little, but also with more than a mount stages, or with a hole.
    async fn write_whole(&mut self, file: File) -> Exit<()> {
        let first = self.short_run(0);
        self.write(file, first.clone()).await?;
        let large_left = &self.work.large_files_left;
        let is_large = large_left.get() > 0 && self.process.prng.chance(1, 6);
        large_left.set(large_left.get() - u32::from(is_large));
        let rest = match (is_large, self.process.prng.below(8)) {
            (true, 0..6) => first.end..PIECE_CELLS + self.process.prng.between(1, 100),
            (true, _) => self.short_run(CHUNK_BYTES / CELL_BYTES - 1),
            (false, 0) => self.short_run(first.end + 40),
            (false, 1..4) => self.short_run(first.end),
            (false, _) => return Ok(()),
        };
        self.write(file, rest).await
    }

    async fn edit(&mut self, edit: Edit) -> Exit<()> {
        let (place, cells) = (self.place_of(self.object), self.state().content.cells());
        let file = self.process.open(place.0, &place.1, if edit == Edit::Append { APPEND } else { WRITE }).await?;
        self.linger(file).await?;
        let (overwrites, appends) = match edit {
            Edit::Overwrite => (1, 0),
            Edit::Patch => (self.process.prng.between(2, 4), 0),
            Edit::Append => (0, self.process.prng.between(1, 2)),
            Edit::OverwriteAndAppend => (1, 1),
            Edit::Rewrite => {
                self.truncate(file, 0).await?;
                self.write_whole(file).await?;
                (0, 0)
            }
            Edit::Resize => {
                let cells = self.process.prng.below(cells + 20);
                self.truncate(file, cells).await?;
                (0, self.process.prng.below(2))
            }
        };
        for _ in 0..overwrites {
            let start = self.process.prng.below(cells.max(1));
            let run = self.short_run(start);
            self.write(file, start..run.end.min(cells.max(1))).await?;
        }
        for _ in 0..appends {
            let run = self.short_run(self.state().content.cells());
            self.write(file, run).await?;
        }
        self.close(file).await
    }

    fn short_run(&mut self, start: u64) -> Range<u64> {
        let most = *self.process.prng.pick(&[2, 20, 20, 20, 20, 200]);
        start..start + self.process.prng.between(1, most)
    }

    async fn write(&mut self, file: File, cells: Range<u64>) -> Exit<()> {
        for start in cells.clone().step_by(PIECE_CELLS as usize) {
            let (piece, label) = (start..cells.end.min(start + PIECE_CELLS), self.process.round.next_number() as u32);
            let text = format!("write #{label} to cells {piece:?}");
            self.begin(Kind::Write, text, |state| state.content.write(label, piece.clone()));
            self.process.write(file, start * CELL_BYTES, fill(label, piece)).await?;
            self.end_and_stat().await?;
        }
        self.linger(file).await
    }

    async fn truncate(&mut self, file: File, cells: u64) -> Exit<()> {
        self.begin(Kind::Truncate, format!("truncate to {cells} cells"), |state| state.content.resize(cells));
        self.process.truncate(file, cells * CELL_BYTES).await?;
        self.end_and_stat().await
    }

    /// What a thread may do between two calls on an open file. It may wait for longer than a create does for a close.
    async fn linger(&mut self, file: File) -> Exit<()> {
        while self.process.prng.chance(self.work.attributes_percent, 100) {
            self.set_attribute().await?;
        }
        if self.process.prng.chance(self.work.syncs_percent, 100) {
            self.begin(Kind::Fsync, "fsync".into(), |_| {});
            self.process.fsync(file).await?;
            self.end();
        }
        if self.process.prng.chance(1, 8) {
            let longest_us = *self.process.prng.pick(&[3_000, 3_000, 30_000, 30_000, 1_200_000]);
            let pause = Duration::from_micros(self.process.prng.below(longest_us));
            self.process.sleep(pause).await;
        }
        Ok(())
    }

    /// Sets the time before or after the close, as `cp -p` and `rsync` do, or not at all.
    async fn close(&mut self, file: File) -> Exit<()> {
        let sets_time = self.process.prng.chance(self.work.attributes_percent, 100);
        let is_early = self.process.prng.chance(1, 2);
        if sets_time && is_early {
            self.set_time().await?;
        }
        self.begin(Kind::Close, "close".into(), |_| {});
        self.process.close(file).await?;
        self.end();
        if sets_time && !is_early { self.set_time().await } else { Ok(()) }
    }
}
