//! Runs the writer on a thread of its own, and reports a copy that is behind.
//!
//! The data disk may hang. So nothing joins that thread, and it holds the tables only during a cut.

use super::disks::Disks;
use super::tap::Tap;
use super::writer::{Owner, Standing, Writer};
use crate::config::Config;
use parking_lot::Mutex;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The pause between two steps, and so about the most that a copy lacks.
const PAUSE: Duration = Duration::from_secs(1);
/// A copy is behind after this long without a successful step. The core waits 4 s more before it makes a finding.
const BEHIND_AFTER: Duration = Duration::from_secs(6);
/// How long a stopping server waits for the last step, which spares its next start a new base.
const LAST_STEP: Duration = Duration::from_secs(2);

/// How the last steps have gone.
struct Progress {
    /// When the copy last had all changes, or could not be expected to.
    sound_at: Instant,
    /// Why the last step has failed.
    obstacle: Option<String>,
}

/// A server's copy before its thread runs.
pub(crate) struct Copier {
    writer: Writer,
    tap: Weak<Tap>,
}

/// The handle of the thread.
pub(crate) struct Running {
    stop: Sender<()>,
    ended: oneshot::Receiver<()>,
    progress: Arc<Mutex<Progress>>,
}

impl Copier {
    /// Must be called before the core changes the tables.
    pub(crate) fn new(config: &Config, disks: Disks, tap: &Arc<Tap>) -> Self {
        let owner = Owner { cluster: config.cluster_id(), server: config.server_id(), shard: config.shards()[1] };
        Self { writer: Writer::new(owner, disks, &tap.cut()), tap: Arc::downgrade(tap) }
    }

    /// Starts the thread. It ends once `standing` returns `None`, or the handle is gone.
    pub(crate) fn start(self, standing: impl Fn() -> Option<Standing> + Send + 'static) -> std::io::Result<Running> {
        let Self { mut writer, tap } = self;
        let (stop, stopped) = channel();
        let (end, ended) = oneshot::channel();
        let progress = Arc::new(Mutex::new(Progress { sound_at: Instant::now(), obstacle: None }));
        let shared = Arc::clone(&progress);
        std::thread::Builder::new().name("copy".into()).spawn(move || {
            let mut is_last = false;
            while !is_last {
                is_last = stopped.recv_timeout(PAUSE) != Err(RecvTimeoutError::Timeout);
                let Some(mut standing) = standing() else { break };
                // A server that has stopped hears no leader, and must begin no base.
                standing.is_current &= !is_last;
                let obstacle = writer.step(|| Some(tap.upgrade()?.cut()), standing).err();
                let mut progress = shared.lock();
                // Other findings are about a server without a leader.
                if obstacle.is_none() || !standing.is_current {
                    progress.sound_at = Instant::now();
                }
                progress.obstacle = obstacle;
            }
            let _ = end.send(());
        })?;
        Ok(Running { stop, ended, progress })
    }
}

impl Running {
    /// Tells each change of why the copy is behind, until it is aborted.
    pub(crate) fn watch<F: Fn(Option<String>) + Send>(&self, tell: F) -> impl Future<Output = ()> + Send + use<F> {
        let progress = Arc::clone(&self.progress);
        async move {
            let mut told = None;
            loop {
                tokio::time::sleep(PAUSE).await;
                let reason = progress.lock().reason();
                if reason != told {
                    told.clone_from(&reason);
                    tell(reason);
                }
            }
        }
    }

    /// Stores the last changes, unless the disk is slow. Call it after the core has stopped.
    pub(crate) async fn finish(self) {
        let _ = self.stop.send(());
        let _ = tokio::time::timeout(LAST_STEP, self.ended).await;
    }
}

impl Progress {
    fn reason(&self) -> Option<String> {
        let obstacle = || self.obstacle.clone().unwrap_or_else(|| "its data disk does not respond".into());
        (self.sound_at.elapsed() >= BEHIND_AFTER).then(obstacle)
    }
}
