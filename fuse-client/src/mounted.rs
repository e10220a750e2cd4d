//! The kernel's side of a mount: the mount itself, the FUSE session and its serving threads. It needs no cluster.

use crate::activity::{Observer, Recorder};
use crate::barrier::Barriers;
use crate::device::{Caching, Keep, Notifier, RequestLog, Service, Session, SessionError};
use crate::echo::Stage;
use crate::error::Error;
use crate::fs::{FileSystem, Shared, View, Volume};
use crate::gate;
use crate::journal::Store;
use crate::memfd::Arena;
use crate::mount::Mount;
use crate::options::Options;
use crate::stand_ins::Setup;
use crate::supervisor::Keeper;
use crate::survival::{Earlier, Surviving};
use bytes::Bytes;
use holdfast_types::InodeId;
use rustix::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::Notify;

/// The default size of the write buffer, equal to the client's default.
const WRITE_BUFFER_BYTES: u64 = 256 << 20;

/// A file system mounted and served: the part of a mount that needs no cluster.
pub struct Mounted {
    pub(crate) mount: Mount,
    /// The directory that is mounted.
    root: InodeId,
    pub(crate) session: Session,
    pub(crate) ended: Arc<Notify>,
    pub(crate) barriers: Arc<Barriers>,
    /// The recovery journal.
    pub(crate) store: Option<Arc<Store>>,
    /// The write buffer's memory, unless that is the heap.
    pub(crate) arena: Option<Arc<Arena>>,
    /// It answers the echoes of the option `notify`.
    pub(crate) stage: Option<Arc<Stage>>,
}

impl Mounted {
    /// Mounts and starts serving. Blocks briefly.
    ///
    /// # Errors
    /// [`Error::Mount`] or [`Error::Session`]. Nothing stays mounted after an error.
    pub fn start<V: Volume>(point: &Path, volume: &str, options: &Options, fs: Shared<V>) -> Result<Self, Error> {
        // The caller flushes its volume itself.
        Self::start_surviving(point, volume, InodeId::ROOT, options, &fs, Arc::default(), None)
            .inspect(|mounted| mounted.barriers.release())
    }

    /// Like [`Self::start`], but with `surviving` another worker can resume the mount.
    pub(crate) fn start_surviving<V: Volume>(
        point: &Path,
        volume: &str,
        root: InodeId,
        options: &Options,
        fs: &FileSystem<V>,
        recorder: Arc<Recorder>,
        surviving: Option<&Surviving>,
    ) -> Result<Self, Error> {
        let (mount, channel) = Mount::new(point, volume, options)?;
        fs.set_view(view(&mount, root, options), mount.point());
        let ended = Arc::new(Notify::new());
        let signal = ended.clone();
        let barriers = Arc::<Barriers>::default();
        let caching = match options {
            Options { writeback_cache: true, .. } => Caching::WriteBack,
            Options { exclusive: true, .. } => Caching::Exclusive,
            _ => Caching::Shared,
        };
        let arena = surviving.map(|surviving| surviving.store.arena().clone()).or_else(|| new_arena(options));
        let stage = new_stage(fs, options, surviving.map(|surviving| &surviving.store));
        let served = Session::negotiate(channel, caching).and_then(|mut session| {
            if let Some(warning) = mount.durability_warning(session.negotiated(), options) {
                tracing::warn!(notice = tracing::field::Empty, "{warning}");
            }
            connect(fs, &mount, &session, options, surviving.map(|surviving| surviving.keeper.clone()));
            fs.set_kernel(Notifier::new(&session, root)).map_err(SessionError::Thread)?;
            let service =
                barriers.guard(Observer { service: gate::guard(fs.server(), mount.point(), options), recorder });
            let mut request_log: Option<Arc<dyn RequestLog>> = None;
            if let Some(surviving) = surviving {
                surviving.begin(&mut session, &mount)?;
                fs.remember(&surviving.store);
                request_log = Some(surviving.store.clone());
            }
            let servers = session.servers(staged(stage.as_ref(), service), keep(arena.as_ref()), request_log)?;
            session.serve(servers, move || signal.notify_one())?;
            Ok(session)
        });
        match served {
            Ok(session) => {
                let store = surviving.map(|surviving| surviving.store.clone());
                Ok(Self { mount, root, session, ended, barriers, store, arena, stage })
            }
            Err(error) => {
                if let Err(error) = mount.unmount_by_force() {
                    tracing::warn!(%error, "cannot unmount");
                }
                Err(error.into())
            }
        }
    }

    /// Resumes the previous worker's mount: serves its unanswered requests, runs `called`, then serves new requests.
    pub(crate) fn resume<V: Volume>(
        earlier: Earlier,
        keeper: Arc<Keeper>,
        options: &Options,
        fs: &FileSystem<V>,
        recorder: Arc<Recorder>,
        called: impl FnOnce(),
    ) -> Result<Self, Error> {
        let Earlier { store, mount, mut session, left, .. } = earlier;
        let root = crate::subdir::recorded(&store)?;
        fs.set_view(view(&mount, root, options), mount.point());
        let ended = Arc::new(Notify::new());
        let signal = ended.clone();
        let barriers = Arc::<Barriers>::default();
        fs.set_kernel(Notifier::new(&session, root))?;
        connect(fs, &mount, &session, options, Some(keeper));
        fs.take_over(&store);
        let service = barriers.guard(Observer { service: gate::guard(fs.server(), mount.point(), options), recorder });
        let stage = new_stage(fs, options, Some(&store));
        let servers =
            session.servers(staged(stage.as_ref(), service), keep(Some(store.arena())), Some(store.clone()))?;
        servers.replay(left);
        fs.await_inspections();
        called();
        session.serve(servers, move || signal.notify_one())?;
        Ok(Self {
            mount,
            root,
            session,
            ended,
            barriers,
            arena: Some(store.arena().clone()),
            store: Some(store),
            stage,
        })
    }

    pub fn mount(&self) -> &Mount {
        &self.mount
    }

    /// A handle for invalidating the kernel's caches.
    pub fn notifier(&self) -> Notifier {
        Notifier::new(&self.session, self.root)
    }

    /// Waits until it is unmounted. Blocks.
    pub fn join(self) {
        self.session.join();
    }
}

/// Makes up for what the kernel does not pass on: `flock` on a directory, and perhaps `sync`.
fn connect<V: Volume>(
    fs: &FileSystem<V>,
    mount: &Mount,
    session: &Session,
    options: &Options,
    keeper: Option<Arc<Keeper>>,
) {
    fs.set_stand_ins(Setup { mount: mount.clone(), channel: session.channel().descriptor().as_raw_fd(), keeper });
    if mount.defaults_to_flush_on_close(session.negotiated(), options) {
        fs.volume().flush_on_close();
    }
}

fn new_stage<V: Volume>(fs: &FileSystem<V>, options: &Options, store: Option<&Arc<Store>>) -> Option<Arc<Stage>> {
    options.echoes().then(|| Stage::new(fs.kernel_view(), store.cloned()))
}

fn staged(stage: Option<&Arc<Stage>>, service: Arc<dyn Service>) -> Arc<dyn Service> {
    stage.map_or(service.clone(), |stage| stage.before(service))
}

fn view(mount: &Mount, root: InodeId, options: &Options) -> View {
    View {
        root,
        device: mount.device().and_then(crate::mount::device_number),
        synchronous: options.sync,
        root_squash: options.root_squash,
    }
}

pub(crate) fn write_buffer(options: &Options) -> u64 {
    options.write_buffer_bytes.unwrap_or(WRITE_BUFFER_BYTES)
}

/// Chooses the memory that holds write data until it is flushed.
fn keep(arena: Option<&Arc<Arena>>) -> Keep {
    match arena.cloned() {
        Some(arena) => Arc::new(move |data| arena.keep(data)),
        None => Arc::new(Bytes::copy_from_slice),
    }
}

fn new_arena(options: &Options) -> Option<Arc<Arena>> {
    Arena::new(write_buffer(options))
        .inspect_err(|error| tracing::warn!(%error, "cannot create a memory file for the write buffer; using the heap"))
        .ok()
}
