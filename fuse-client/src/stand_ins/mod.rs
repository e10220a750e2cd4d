//! The kernel's locks on directories that the mount holds in place of other hosts' programs. See
//! [`holdfast_client::directory_locks`].
//!
//! They must outlast a worker, or a waiting program would get the lock. So a [companion](crate::companion) has them,
//! which starts with the first one. `stand_in_holder` is its program, and this module is the worker's end.

mod messages;

pub(crate) use messages::{OPEN_FLAG, Order, ToHolder, ToWorker};

use crate::companion::Link;
use crate::device::kernel;
use crate::mount::Mount;
use crate::supervisor::Keeper;
use holdfast_client::directory_locks::Allowed;
use holdfast_types::InodeId;
use parking_lot::Mutex;
use rustix::fd::{AsFd, RawFd};
use std::collections::BTreeMap;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

/// The subcommand that calls [`crate::hold_stand_ins`]. The supervisor holds the companion's socket under this name too.
pub const STAND_INS_SUBCOMMAND: &str = "stand-ins";

/// Receives the results of orders.
pub(crate) trait Listener: Send + Sync {
    /// What a directory's stand-in allows now. `None`: the path did not lead to it, and it has none.
    fn on_set(self: Arc<Self>, directory: InodeId, allowed: Option<Allowed>);
    /// The companion has ended, with all stand-ins and orders.
    fn on_lost(self: Arc<Self>);
}

/// What the companion needs to reach the mount.
pub(crate) struct Setup {
    pub mount: Mount,
    /// The worker's descriptor of `/dev/fuse`.
    pub channel: RawFd,
    pub keeper: Option<Arc<Keeper>>,
}

pub(crate) struct StandIns {
    setup: Setup,
    listener: Weak<dyn Listener>,
    /// The companion's process, or 0.
    process: Arc<AtomicU32>,
    link: Mutex<Option<Arc<Link>>>,
}

impl StandIns {
    pub fn new(setup: Setup, process: Arc<AtomicU32>, listener: Weak<dyn Listener>) -> Arc<Self> {
        Arc::new(Self { setup, listener, process, link: Mutex::new(None) })
    }

    /// Takes over the previous worker's companion, if it has one. Returns its stand-ins. Blocks briefly.
    pub fn take_over(self: &Arc<Self>) -> BTreeMap<InodeId, Allowed> {
        let socket = self.setup.keeper.as_ref().and_then(|keeper| keeper.get(STAND_INS_SUBCOMMAND).ok()?);
        let greeted = socket.map(|socket| self.greet(Link::inherited(socket), &mut self.link.lock()));
        greeted.and_then(Result::ok).unwrap_or_default()
    }

    /// Whether the companion runs, so that [`Self::send`] will not block for long.
    pub fn is_running(&self) -> bool {
        self.link.try_lock().is_some_and(|link| link.is_some())
    }

    /// Passes an order on, and starts the companion if need be. Unless this fails, the listener gets a result.
    pub fn send(self: &Arc<Self>, order: Order) -> io::Result<()> {
        let mut link = self.link.lock();
        if link.is_none() {
            let (started, _) = Link::start(STAND_INS_SUBCOMMAND)?;
            if let Some(keeper) = &self.setup.keeper {
                keeper.keep([(STAND_INS_SUBCOMMAND, started.socket().as_fd())].into_iter())?;
            }
            self.greet(started, &mut link)?;
        }
        link.as_ref().expect("it has been greeted").send(&ToHolder::Set(order))
    }

    /// Introduces this worker, and listens from then on. Returns the stand-ins that the companion has.
    fn greet(self: &Arc<Self>, link: Link, slot: &mut Option<Arc<Link>>) -> io::Result<BTreeMap<InodeId, Allowed>> {
        let Setup { mount, channel, .. } = &self.setup;
        let worker = std::process::id();
        let point = mount.point().as_os_str().as_bytes().to_vec();
        link.send(&ToHolder::Greeting { worker, channel: *channel, point, device: mount.device().map(Into::into) })?;
        // What comes before was meant for an earlier worker.
        let mut messages = link.messages().skip_while(|message| *message != ToWorker::Greeted { worker });
        let mut held = BTreeMap::new();
        loop {
            match messages.next().ok_or(io::ErrorKind::BrokenPipe)? {
                ToWorker::Greeted { .. } => {}
                ToWorker::Set { directory, allowed } => held.extend(allowed.map(|allowed| (directory, allowed))),
                ToWorker::Ready { process } => break self.process.store(process, Ordering::SeqCst),
            }
        }
        drop(messages);
        let link = Arc::new(link);
        let (this, reader) = (self.clone(), link.clone());
        std::thread::Builder::new().name("stand-ins".into()).spawn(move || this.listen(&reader))?;
        *slot = Some(link);
        Ok(held)
    }

    fn listen(&self, link: &Link) {
        for message in link.messages() {
            if let (ToWorker::Set { directory, allowed }, Some(listener)) = (message, self.listener.upgrade()) {
                listener.on_set(directory, allowed);
            }
        }
        self.process.store(0, Ordering::SeqCst);
        *self.link.lock() = None;
        if let Some(listener) = self.listener.upgrade() {
            listener.on_lost();
        }
    }
}

/// Whether a thread belongs to the companion with this process id.
pub(crate) fn is_holder(process: &AtomicU32, thread: u32) -> bool {
    let process = process.load(Ordering::SeqCst);
    process != 0 && thread != 0 && kernel::has_thread(process, thread)
}
