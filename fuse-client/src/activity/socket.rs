//! Both ends of the socket between a mount and `holdfast top`.
//!
//! The socket has an abstract name made of the mount's device number, so a watcher finds it in the mount table without
//! touching the mount. The watcher sends one byte, the number of files that it wants, and gets one line of JSON.
//!
//! Invariants:
//! * Any local user may read the counters, as from `/metrics`. Files are reported only to root and the mount's owner,
//!   and only if the whole mount is in their mount table. Root in a container is therefore not enough.
//! * Any process can take an abstract name, so a watcher believes only root and the mount's owner.

use super::recorder::Recorder;
use super::report::{DiskCacheReport, Report, WaitReport};
use holdfast_cache::DiskCache;
use holdfast_client::{Metrics, Wait};
use holdfast_mounts::Mounted;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::UCred;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

/// Limit on watchers that may see files, and a separate one on the others. Each adds to the cost of a request.
const WATCHERS_MAX: usize = 8;
/// The pause after a failure to bind or accept. The previous worker may still hold the name.
pub(super) const RETRY: Duration = Duration::from_millis(250);
/// How long a watcher waits for a report.
pub(super) const PATIENCE: Duration = Duration::from_secs(3);

fn address(device: &str) -> String {
    format!("\0holdfast-top-{device}")
}

/// What a mount's reports are made from.
pub(crate) struct Source {
    pub volume: String,
    pub recorder: Arc<Recorder>,
    pub metrics: Arc<Metrics>,
    pub waits: watch::Receiver<Vec<Wait>>,
    pub disk_cache: Option<Arc<DiskCache>>,
}

/// Serves the watchers of the mount with this device number, until the future is dropped.
pub(crate) async fn serve(device: String, source: Arc<Source>) {
    let listener = bind(&address(&device), "`holdfast top` cannot watch this mount for now").await;
    let slots = [(); 2].map(|()| Arc::new(Semaphore::new(WATCHERS_MAX)));
    let mut watchers = JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(RETRY).await;
            continue;
        };
        while watchers.try_join_next().is_some() {}
        let sees_files = stream.peer_cred().is_ok_and(|peer| may_see_files(peer, &device));
        if let Ok(slot) = slots[usize::from(sees_files)].clone().try_acquire_owned() {
            let source = source.clone();
            watchers.spawn(async move {
                // An error means that the watcher has left.
                let _ = answer(stream, &source, sees_files).await;
                drop(slot);
            });
        }
    }
}

/// Binds an abstract name, and logs `warning` if that takes long.
pub(super) async fn bind(address: &str, warning: &str) -> UnixListener {
    let mut failures = 0u64;
    loop {
        match UnixListener::bind(address) {
            Ok(listener) => return listener,
            Err(error) if failures == 20 => tracing::warn!(%error, "{warning}"),
            Err(_) => {}
        }
        failures += 1;
        tokio::time::sleep(RETRY).await;
    }
}

fn may_see_files(peer: UCred, device: &str) -> bool {
    let has_whole_mount = |pid: i32| {
        let table = holdfast_mounts::mounted_in(pid.to_string().as_ref());
        table.iter().any(|mounted| mounted.device == device && mounted.root == Path::new("/"))
    };
    is_root_or_owner(peer) && peer.pid().is_some_and(has_whole_mount)
}

pub(super) fn is_root_or_owner(peer: UCred) -> bool {
    [0, rustix::process::geteuid().as_raw()].contains(&peer.uid())
}

async fn answer(mut stream: UnixStream, source: &Source, sees_files: bool) -> io::Result<()> {
    let watch = source.recorder.watch();
    let cache_status = || source.disk_cache.as_deref().map(DiskCache::status);
    let mut reported = cache_status().unwrap_or_default().total;
    loop {
        let files = stream.read_u8().await?;
        let counted = watch.report(if sees_files { files.into() } else { 0 });
        let wait = |wait: &Wait| WaitReport { what: wait.what.clone(), seconds: wait.since.elapsed().as_secs() };
        let waiting_for = source.waits.borrow().iter().map(wait).collect();
        let disk_cache = cache_status().map(|status| {
            let counts = status.total.since(std::mem::replace(&mut reported, status.total));
            DiskCacheReport { counts, status }
        });
        let report = Report {
            disk_cache,
            volume: source.volume.clone(),
            calls_waiting: source.metrics.calls_waiting(),
            waiting_for,
            files: counted.files.filter(|_| sees_files),
            ..counted
        };
        let mut line = serde_json::to_vec(&report)?;
        line.push(b'\n');
        stream.write_all(&line).await?;
    }
}

/// Why a mount cannot be watched.
#[derive(Debug, thiserror::Error)]
pub enum WatchError {
    /// Nothing listens on the mount's socket.
    #[error(
        "its process cannot be reached ({0}). It may have died, run version 0.1.0, or run in another network namespace: \
         for a plugin's mount, run this command in the plugin's container"
    )]
    Connect(io::Error),
    /// Another user's process listens on the mount's socket.
    #[error("its socket is held by user {0}, who has not mounted it. End that user's process; `ss -xlp` shows it")]
    Impostor(u32),
    /// The connection has ended.
    #[error("its process closed the connection. It has exited, or already has {WATCHERS_MAX} watchers")]
    Closed,
    /// No report came in time.
    #[error("its process has not answered for {PATIENCE:?}. Check whether it is stopped")]
    Silent,
    /// The report is not understood.
    #[error("its report cannot be decoded: {0}")]
    Malformed(#[from] serde_json::Error),
}

/// A connection to a mount's process, which counts requests while it is open.
#[derive(Debug)]
pub struct Watcher(BufReader<UnixStream>);

impl Watcher {
    /// Connects to the process that serves an entry of the mount table.
    ///
    /// # Errors
    /// [`WatchError`].
    pub async fn connect(mounted: &Mounted) -> Result<Self, WatchError> {
        let stream = UnixStream::connect(address(&mounted.device)).await.map_err(WatchError::Connect)?;
        let user = stream.peer_cred().map_err(WatchError::Connect)?.uid();
        if user != 0 && !mounted.options.split(',').any(|option| option == format!("user_id={user}")) {
            return Err(WatchError::Impostor(user));
        }
        let mut watcher = Self(BufReader::new(stream));
        // After this, the mount is known to count.
        watcher.report(0).await?;
        Ok(watcher)
    }

    /// Reports the activity since the last report, with at most this many files.
    ///
    /// # Errors
    /// [`WatchError`]. The watcher is then unusable.
    pub async fn report(&mut self, files: u8) -> Result<Report, WatchError> {
        let mut line = String::new();
        let exchange = async {
            self.0.write_u8(files).await?;
            self.0.read_line(&mut line).await
        };
        match tokio::time::timeout(PATIENCE, exchange).await {
            Ok(Ok(_)) if line.ends_with('\n') => Ok(serde_json::from_str(&line)?),
            Ok(_) => Err(WatchError::Closed),
            Err(_) => Err(WatchError::Silent),
        }
    }
}
