//! An in-memory volume: the simplest implementation of the client's call contract.
//!
//! Replies come at once, from another thread (`Pace::Later`), or only when released (`Pace::Held`).

mod locks;
mod tree;

use holdfast_client::{Call, CallId, ClientError, Reply};
use holdfast_fuse_client::fs::{Done, Volume};
use holdfast_types::SessionId;
use holdfast_wire::lock::Lock;
use holdfast_wire::namespace::Attributes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::Write;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use tree::Tree;

/// Whether this machine can mount. If not, prints the line by which `cargo xtask test` counts `name` as skipped.
#[allow(dead_code)]
pub fn can_mount(name: &str) -> bool {
    let can = rustix::process::geteuid().is_root() && std::path::Path::new("/dev/fuse").exists();
    if !can {
        // Not `println!`, whose output the test runner hides when a test passes.
        let _ = writeln!(std::io::stdout(), "SKIP {name}: needs root and /dev/fuse");
    }
    can
}

/// When replies arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(dead_code)]
pub enum Pace {
    /// Before `call` returns.
    AtOnce,
    /// From another thread.
    Later,
    /// Only after [`Memory::release`] or a cancellation. Calls that only open or close are answered at once.
    Held,
    /// Like `Held`, but lookups and attributes are answered at once, so that a path walk reaches the held call.
    HeldButNames,
}

struct State {
    tree: Tree,
    pace: Pace,
    ttl: Duration,
    /// The lease duration of all attributes while `ttl` is zero.
    leased: Duration,
    next: u64,
    held: BTreeMap<CallId, (Call, Done)>,
    calls: Vec<&'static str>,
    invalidated: Vec<u64>,
}

/// The volume. Clones share it.
#[derive(Clone)]
pub struct Memory {
    state: Arc<Mutex<State>>,
    later: mpsc::Sender<(Done, Result<Reply, ClientError>)>,
}

#[allow(dead_code)]
impl Memory {
    pub fn new(pace: Pace, ttl: Duration) -> Self {
        let (later, answers) = mpsc::channel::<(Done, Result<Reply, ClientError>)>();
        std::thread::spawn(move || {
            for (done, result) in answers {
                done(result);
            }
        });
        let state = State {
            tree: Tree::new(),
            pace,
            ttl,
            leased: Duration::ZERO,
            next: 1,
            held: BTreeMap::new(),
            calls: Vec::new(),
            invalidated: Vec::new(),
        };
        Self { state: Arc::new(Mutex::new(state)), later }
    }

    pub fn set_pace(&self, pace: Pace) {
        self.state.lock().pace = pace;
    }

    pub fn set_ttl(&self, ttl: Duration) {
        self.state.lock().ttl = ttl;
    }

    pub fn set_leased(&self, leased: Duration) {
        self.state.lock().leased = leased;
    }

    /// Answers the held calls.
    pub fn release(&self) {
        let held = std::mem::take(&mut self.state.lock().held);
        for (call, done) in held.into_values() {
            let result = self.state.lock().tree.serve(call);
            done(result);
        }
    }

    pub fn held(&self) -> usize {
        self.state.lock().held.len()
    }

    /// Takes the names of the calls made since the last take.
    pub fn take_calls(&self) -> Vec<&'static str> {
        std::mem::take(&mut self.state.lock().calls)
    }

    pub fn invalidated(&self) -> Vec<u64> {
        self.state.lock().invalidated.clone()
    }

    /// Serves a call as another host would make it.
    pub fn elsewhere(&self, call: Call) -> Result<Reply, ClientError> {
        self.state.lock().tree.serve(call)
    }

    /// The number of held locks.
    pub fn locks(&self) -> usize {
        self.state.lock().tree.locks().count()
    }

    /// The number of open handles.
    pub fn open_handles(&self) -> usize {
        self.state.lock().tree.open_handles()
    }
}

impl Volume for Memory {
    fn call(&self, call: Call, done: Done) -> CallId {
        let mut state = self.state.lock();
        let id = CallId(state.next);
        state.next += 1;
        state.calls.push(name(&call));
        let opens = matches!(call, Call::Open { .. } | Call::Release { .. } | Call::Flush { .. });
        let waits = matches!(&call, Call::SetLock { inode, lock, wait: true }
            if state.tree.locks().conflict(*inode, lock).is_some());
        let finds = matches!(&call, Call::Lookup { .. } | Call::GetAttributes { .. });
        let holds = match state.pace {
            Pace::Held => !opens,
            Pace::HeldButNames => !opens && !finds,
            Pace::AtOnce | Pace::Later => false,
        };
        if waits || holds {
            state.held.insert(id, (call, done));
            return id;
        }
        let unlocks = matches!(&call, Call::SetLock { lock: Lock { kind: None, .. }, .. });
        let result = state.tree.serve(call);
        let pace = state.pace;
        if unlocks {
            // Retry the waiting calls, each on its own thread.
            for (call, waiting) in std::mem::take(&mut state.held).into_values() {
                let volume = self.clone();
                std::thread::spawn(move || volume.call(call, waiting));
            }
        }
        drop(state);
        match pace {
            Pace::Later => self.later.send((done, result)).expect("the thread is running"),
            Pace::AtOnce | Pace::Held | Pace::HeldButNames => done(result),
        }
        id
    }

    fn cancel(&self, id: CallId) {
        let held = self.state.lock().held.remove(&id);
        if let Some((_, done)) = held {
            done(Err(ClientError::Interrupted));
        }
    }

    fn has_outage(&self) -> bool {
        matches!(self.state.lock().pace, Pace::Held | Pace::HeldButNames)
    }

    fn awaits_program(&self, id: CallId) -> bool {
        matches!(self.state.lock().held.get(&id), Some((Call::SetLock { .. }, _)))
    }

    fn session(&self) -> Option<SessionId> {
        Some(locks::SESSION)
    }

    fn cache_ttl(&self) -> Duration {
        self.state.lock().ttl
    }

    fn leased_for(&self, _: &Attributes) -> Duration {
        self.state.lock().leased
    }

    fn invalidated(&self, event: u64) {
        self.state.lock().invalidated.push(event);
    }
}

fn name(call: &Call) -> &'static str {
    match call {
        Call::Mount => "mount",
        Call::Lookup { .. } => "lookup",
        Call::GetAttributes { .. } => "get-attributes",
        Call::SetAttributes { .. } => "set-attributes",
        Call::Create { .. } => "create",
        Call::CreateUnnamed { .. } => "create-unnamed",
        Call::SetAcl { .. } => "set-acl",
        Call::Link { .. } => "link",
        Call::Unlink { .. } => "unlink",
        Call::RemoveDirectory { .. } => "remove-directory",
        Call::Rename { .. } => "rename",
        Call::ReadLink { .. } => "read-link",
        Call::Open { .. } => "open",
        Call::Release { .. } => "release",
        Call::Flush { .. } => "flush",
        Call::Read { .. } => "read",
        Call::MarkRead { .. } => "mark-read",
        Call::Execute { .. } => "execute",
        Call::MappedStore { .. } => "mapped-store",
        Call::MappingsWrittenBack { .. } => "mappings-written-back",
        Call::HandedOver { .. } => "handed-over",
        Call::ForeignEnd { .. } => "foreign-end",
        Call::AwaitPages { .. } => "await-pages",
        Call::Write { .. } => "write",
        Call::Fsync { .. } => "fsync",
        Call::SyncAll => "sync-all",
        Call::SetWriteTime { .. } => "set-write-time",
        Call::Zero { .. } => "zero",
        Call::Allocate { .. } => "allocate",
        Call::Copy { .. } => "copy",
        Call::Seek { .. } => "seek",
        Call::ReadDirectory { .. } => "read-directory",
        Call::GetXattr { .. } => "get-xattr",
        Call::ListXattrs { .. } => "list-xattrs",
        Call::SetXattr { .. } => "set-xattr",
        Call::RemoveXattr { .. } => "remove-xattr",
        Call::SetLock { .. } => "set-lock",
        Call::TestLock { .. } => "test-lock",
        Call::StatVolume => "stat-volume",
        Call::Peek(_) => "peek",
        Call::Unmount => "unmount",
    }
}
