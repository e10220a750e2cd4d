//! A simulated process: the system calls of a job's program, its pace, and what the kernel does when it exits.

use super::round::{Round, Stage};
use crate::{AUDITOR, task};
use bytes::Bytes;
use holdfast_client_core::{Call, ClientError, Durability, HandleId, OpenMode, Reply, ZeroMode};
use holdfast_types::prng::Prng;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::namespace::{Attributes, DirectoryEntry, NamespaceError, NewNode, RenameMode, SetAttributes};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

pub(super) const READ: OpenMode =
    OpenMode { write: false, append: false, durable: Durability::Buffered, keep_atime: false, may_exist: false };
pub(super) const WRITE: OpenMode = OpenMode { write: true, ..READ };
pub(super) const APPEND: OpenMode = OpenMode { append: true, ..WRITE };

/// The steps that every early program has made before an outage begins.
const FIRST_STEPS: u64 = 6;
/// The longest gap between two steps, in microseconds. Each job draws one. The short ones lead to turns.
const GAPS_US: [u64; 3] = [2_000, 8_000, 60_000];
/// The longest gap while the round is not busy.
const IDLE_GAP_US: u64 = 3_000_000;
const READ_BYTES: u32 = 64 << 10;

pub(super) type Condition = Box<dyn Fn(&Round) -> bool>;

pub(crate) enum Want {
    Call(usize, Call),
    Sleep(Duration),
    Until(Condition),
    Spawn(Task),
}

/// A call's result. The other wants get [`Reply::Done`].
pub(super) type Got = Result<Reply, ClientError>;
pub(crate) type Task = task::Task<Want, Got>;

/// Why a program ends early.
#[derive(Debug)]
pub(crate) enum Stop {
    /// A call has failed. The director decides whether it was allowed to.
    Failed { call: &'static str, error: ClientError },
    /// A call has returned a wrong result.
    Wrong(String),
}

pub(crate) type Exit<T> = Result<T, Stop>;

/// Turns one expected refusal into `None`.
pub(super) fn unless<T>(refusal: NamespaceError, result: Exit<T>) -> Exit<Option<T>> {
    match result {
        Err(Stop::Failed { error: ClientError::Namespace(error), .. }) if error == refusal => Ok(None),
        other => other.map(Some),
    }
}

pub(super) fn name(text: &str) -> FileName {
    FileName::new(text.as_bytes()).expect("a valid name")
}

/// When a program starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    /// Before the outage, if its host has the volume mounted.
    Early,
    /// With the outage. Until then, other hosts can get write leases.
    Late,
}

/// The programs, one on each host, that add to one file or directory.
#[derive(Clone)]
pub(super) struct Writers {
    count: usize,
    last: Rc<Cell<Option<usize>>>,
}

impl Writers {
    pub(super) fn new(count: usize) -> Self {
        Self { count, last: Rc::default() }
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }
}

/// An open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct File {
    pub(super) inode: InodeId,
    pub(super) handle: HandleId,
}

pub(crate) struct Process {
    pub(super) round: Rc<Round>,
    pub(super) host: usize,
    pub(super) prng: Prng,
    port: task::Port<Want, Got>,
    gap_us: u64,
    steps: u64,
    /// It counts in [`Round::starting`].
    is_starting: bool,
    files: Vec<File>,
    lock: Option<(InodeId, Lock)>,
}

impl Process {
    /// Makes the task of a new process.
    pub(crate) fn task(
        round: Rc<Round>,
        host: usize,
        mut prng: Prng,
        program: impl AsyncFnOnce(&mut Self) -> Exit<()> + 'static,
    ) -> Task {
        let port = task::Port::default();
        let gap_us = *prng.pick(&GAPS_US);
        let mut process = Self {
            round,
            host,
            prng,
            port: port.clone(),
            gap_us,
            steps: 0,
            is_starting: false,
            files: Vec::new(),
            lock: None,
        };
        Task::new(port, async move {
            let result = program(&mut process).await;
            process.exit(result).await
        })
    }

    /// Releases the lock and the files, and records a failure.
    async fn exit(&mut self, mut result: Exit<()>) -> Result<(), String> {
        self.finish_starting();
        result = result.and(self.unlock().await);
        while let Some(file) = self.files.last().copied() {
            result = result.and(self.close(file).await);
        }
        match self.go_on_after(result) {
            Err(Stop::Wrong(reason)) => Err(format!("host {}: {reason}", self.host)),
            Ok(()) | Err(Stop::Failed { .. }) => Ok(()),
        }
    }

    /// Records a failed call for the director. Only a wrong result remains an error.
    pub(super) fn go_on_after(&self, result: Exit<()>) -> Exit<()> {
        match result {
            Ok(()) => {}
            Err(Stop::Failed { error, .. }) if self.round.is_limited && error.is_out_of_space() => {}
            // This concerns only the call that was in flight at the fence. All earlier ones still count.
            Err(Stop::Failed { error: ClientError::OutcomeUnknown, .. })
                if self.round.hosts[self.host].was_fenced.get() => {}
            Err(Stop::Failed { call, error }) => {
                self.round.hosts[self.host].failure.borrow_mut().get_or_insert(format!("{error} ({call})"));
            }
            wrong @ Err(Stop::Wrong(_)) => return wrong,
        }
        Ok(())
    }

    // ---- the course of a job ----

    /// The round's hosts. The one that suffers the outage usually comes first, and so gets the job's main role.
    pub(super) fn draw_hosts(&mut self) -> Vec<usize> {
        let mut hosts = self.round.cast.clone();
        if self.prng.chance(1, 3) {
            self.prng.shuffle(&mut hosts);
        }
        hosts
    }

    pub(super) fn draw_start(&mut self) -> Start {
        *self.prng.pick(&[Start::Early, Start::Late, Start::Late])
    }

    /// Starts a program of this job.
    pub(super) async fn spawn(
        &mut self,
        host: usize,
        start: Start,
        program: impl AsyncFnOnce(&mut Self) -> Exit<()> + 'static,
    ) {
        let round = self.round.clone();
        let is_early = start == Start::Early && (!round.starts_alone || host == round.cast[0]);
        round.starting.set(round.starting.get() + usize::from(is_early));
        let (gap_us, prng) = (self.gap_us, self.prng.fork(round.next_number()));
        let task = Self::task(round, host, prng, async move |process| {
            process.gap_us = gap_us;
            process.is_starting = is_early;
            let stage = if is_early { Stage::Working } else { Stage::Disturbed };
            process.until(move |round| round.stage.get() >= stage).await;
            program(process).await
        });
        _ = self.port.want(Want::Spawn(task)).await;
    }

    /// Makes the job's files durable and lets its programs run. When they are done, goes on as the auditor.
    pub(super) async fn await_audit(&mut self) -> Exit<()> {
        self.call(Call::SyncAll).await?;
        self.round.prepared.set(self.round.prepared.get() + 1);
        self.until(|round| round.stage.get() == Stage::Auditing).await;
        self.host = AUDITOR;
        Ok(())
    }

    /// Waits before a program's next step. Returns false if the program is to exit.
    pub(super) async fn step(&mut self) -> bool {
        self.steps += 1;
        if self.steps > FIRST_STEPS {
            self.finish_starting();
        }
        let gap_us = if self.round.is_busy.get() { self.gap_us } else { IDLE_GAP_US };
        let gap = Duration::from_micros(self.prng.between(1, gap_us));
        let resting = &self.round.hosts[self.host].resting;
        resting.set(resting.get() + 1);
        self.sleep(gap).await;
        resting.set(resting.get() - 1);
        self.round.stage.get() < Stage::Stopping
    }

    /// As [`Self::step`], for one of a job's writers. Only a step that follows another writer's counts as one of the
    /// first, so that the outage finds the writers sharing their file or directory.
    pub(super) async fn step_among(&mut self, writers: &Writers) -> bool {
        let has_company = writers.count > 1 && !self.round.starts_alone;
        if has_company && writers.last.replace(Some(self.host)) == Some(self.host) {
            self.steps -= 1;
        }
        self.step().await
    }

    /// Lets the outage begin, as far as this program is concerned.
    pub(super) fn finish_starting(&mut self) {
        if std::mem::take(&mut self.is_starting) {
            self.round.starting.set(self.round.starting.get() - 1);
        }
    }

    pub(super) async fn sleep(&self, time: Duration) {
        _ = self.port.want(Want::Sleep(time)).await;
    }

    pub(super) async fn until(&self, condition: impl Fn(&Round) -> bool + 'static) {
        _ = self.port.want(Want::Until(Box::new(condition))).await;
    }

    // ---- names ----

    pub(crate) async fn call(&self, call: Call) -> Exit<Reply> {
        let kind = (&call).into();
        let result = self.port.want(Want::Call(self.host, call)).await;
        result.map_err(|error| Stop::Failed { call: kind, error })
    }

    pub(super) async fn lookup(&self, parent: InodeId, text: &str) -> Exit<InodeId> {
        match self.call(Call::Lookup { parent, name: name(text) }).await? {
            Reply::Attributes(attributes) => Ok(attributes.inode),
            other => unreachable!("a lookup returned {other:?}"),
        }
    }

    /// Looks up a name that may not exist.
    pub(super) async fn find(&self, parent: InodeId, text: &str) -> Exit<Option<InodeId>> {
        unless(NamespaceError::NotFound, self.lookup(parent, text).await)
    }

    pub(super) async fn stat(&self, inode: InodeId) -> Exit<Attributes> {
        match self.call(Call::GetAttributes { inode }).await? {
            Reply::Attributes(attributes) => Ok(attributes),
            other => unreachable!("a stat returned {other:?}"),
        }
    }

    /// Creates a new name. The kernel first checks the directory's permissions, and looks the name up.
    pub(super) async fn make(&self, parent: InodeId, text: &str, node: NewNode, open: Option<OpenMode>) -> Exit<Reply> {
        self.call(Call::GetAttributes { inode: parent }).await?;
        if self.find(parent, text).await?.is_some() {
            return Err(Stop::Failed { call: "create", error: NamespaceError::Exists.into() });
        }
        let name = name(text);
        self.call(Call::Create { parent, name, node, mode: 0o755, umask: 0, uid: 0, gid: 0, exclusive: true, open })
            .await
    }

    pub(super) async fn mkdir(&self, parent: InodeId, text: &str) -> Exit<InodeId> {
        match self.make(parent, text, NewNode::Directory, None).await? {
            Reply::Created { attributes, .. } => Ok(attributes.inode),
            other => unreachable!("a mkdir returned {other:?}"),
        }
    }

    pub(super) async fn unlink(&self, parent: InodeId, text: &str) -> Exit<()> {
        self.lookup(parent, text).await?;
        self.call(Call::Unlink { parent, name: name(text) }).await.map(drop)
    }

    pub(super) async fn rename(&self, parent: InodeId, from: &str, to: &str) -> Exit<()> {
        self.lookup(parent, from).await?;
        self.find(parent, to).await?;
        let (from_name, to_name, mode) = (name(from), name(to), RenameMode::Replace);
        self.call(Call::Rename { from_parent: parent, from_name, to_parent: parent, to_name, mode }).await.map(drop)
    }

    pub(super) async fn list(&self, inode: InodeId) -> Exit<Vec<DirectoryEntry>> {
        let mut all: Vec<DirectoryEntry> = Vec::new();
        loop {
            let after = all.last().map_or(0, |entry| entry.cookie);
            let reply = self.call(Call::ReadDirectory { inode, after, limit: 1000, plus: false }).await?;
            let Reply::Directory { entries, end, .. } = reply else { unreachable!("a listing returned {reply:?}") };
            all.extend(entries);
            if end {
                return Ok(all);
            }
        }
    }

    // ---- files ----

    fn opened(&mut self, reply: Reply) -> File {
        let (Reply::Opened { handle, attributes, .. } | Reply::Created { attributes, handle: Some(handle), .. }) =
            reply
        else {
            unreachable!("an open returned {reply:?}")
        };
        let file = File { inode: attributes.inode, handle };
        self.files.push(file);
        file
    }

    /// Creates a file without `O_EXCL`, so its name is no lock.
    pub(super) async fn create(&mut self, parent: InodeId, text: &str) -> Exit<File> {
        let reply = self.make(parent, text, NewNode::File, Some(OpenMode { may_exist: true, ..WRITE })).await?;
        Ok(self.opened(reply))
    }

    pub(super) async fn open(&mut self, parent: InodeId, text: &str, mode: OpenMode) -> Exit<File> {
        let inode = self.lookup(parent, text).await?;
        let reply = self.call(Call::Open { inode, mode }).await?;
        Ok(self.opened(reply))
    }

    pub(super) async fn close(&mut self, file: File) -> Exit<()> {
        self.files.retain(|open| *open != file);
        let flushed = self.call(Call::Flush { handle: file.handle }).await;
        // No program sees the result of a release.
        _ = self.call(Call::Release { handle: file.handle }).await;
        flushed.map(drop)
    }

    /// Writes at an offset, which a file that is open for appending ignores.
    pub(super) async fn write(&self, file: File, offset: u64, data: Bytes) -> Exit<()> {
        self.call(Call::write(file.handle, offset, data)).await.map(drop)
    }

    pub(super) async fn read(&self, file: File, offset: u64, length: u32) -> Exit<Bytes> {
        match self.call(Call::read(file.handle, offset, length)).await? {
            Reply::Data(data) => Ok(data.into_bytes()),
            other => unreachable!("a read returned {other:?}"),
        }
    }

    pub(super) async fn read_to_end(&self, file: File, from: u64) -> Exit<Vec<u8>> {
        let mut content = Vec::new();
        loop {
            let bytes = self.read(file, from + content.len() as u64, READ_BYTES).await?;
            content.extend_from_slice(&bytes);
            if bytes.len() < READ_BYTES as usize {
                return Ok(content);
            }
        }
    }

    pub(super) async fn truncate(&self, file: File, size: u64) -> Exit<()> {
        self.resize(file.inode, size).await
    }

    pub(super) async fn resize(&self, inode: InodeId, size: u64) -> Exit<()> {
        let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
        self.call(Call::SetAttributes { inode, set }).await.map(drop)
    }

    pub(super) async fn zero(&self, file: File, offset: u64, length: u64, mode: ZeroMode) -> Exit<()> {
        self.call(Call::Zero { handle: file.handle, offset, length, mode }).await.map(drop)
    }

    pub(super) async fn fsync(&self, file: File) -> Exit<()> {
        self.call(Call::Fsync { inode: file.inode, handle: Some(file.handle), data_only: false }).await.map(drop)
    }

    /// Creates a file with this content, and closes it.
    pub(super) async fn save(&mut self, parent: InodeId, text: &str, content: Bytes) -> Exit<()> {
        let file = self.create(parent, text).await?;
        if !content.is_empty() {
            self.write(file, 0, content).await?;
        }
        self.close(file).await
    }

    pub(super) async fn load(&mut self, parent: InodeId, text: &str) -> Exit<Vec<u8>> {
        let file = self.open(parent, text, READ).await?;
        let content = self.read_to_end(file, 0).await?;
        self.close(file).await?;
        Ok(content)
    }

    // ---- locks ----

    /// Takes the process's only lock. Returns whether it was granted.
    pub(super) async fn lock(&mut self, file: File, lock: Lock, wait: bool) -> Exit<bool> {
        // A request that fails may have been granted all the same.
        self.lock = Some((file.inode, lock));
        let reply = self.call(Call::SetLock { inode: file.inode, lock, wait }).await?;
        self.lock.take_if(|_| reply != Reply::Locked { granted: true });
        Ok(self.lock.is_some())
    }

    /// Waits for an exclusive `flock`.
    pub(super) async fn flock(&mut self, file: File) -> Exit<()> {
        let (space, kind) = (LockSpace::Whole, Some(LockKind::Exclusive));
        let lock = Lock { space, owner: file.handle.0, pid: 1, start: 0, end: i64::MAX as u64, kind };
        while !self.lock(file, lock, true).await? {}
        Ok(())
    }

    pub(super) async fn unlock(&mut self) -> Exit<()> {
        let Some((inode, lock)) = self.lock.take() else { return Ok(()) };
        self.call(Call::SetLock { inode, lock: Lock { kind: None, ..lock }, wait: false }).await.map(drop)
    }
}
