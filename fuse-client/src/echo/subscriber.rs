//! The thread that asks the leader for the volume's changes, and has the core repeat them.
//!
//! Invariants:
//! * It asks for the next changes only after it has repeated the last, so the backlog is the leader's.
//! * A new worker goes on behind the last batch that was repeated in full. If events were still owed, it begins with a gap.

use super::anchor::Anchor;
use super::hold::Hold;
use super::host::MountHost;
use super::stage::Stage;
use crate::journal::Store;
use crate::mount::Mount;
use holdfast_client::echo::Echoes;
use holdfast_client::recovery_journal::Key;
use holdfast_client::{Client, Subscriber};
use holdfast_telemetry::metrics::{Counter, Registry};
use holdfast_types::Timestamp;
use holdfast_wire::changes::{Changes, Cursor};
use rustix::fd::RawFd;
use rustix::io::Errno;
use rustix::time::{ClockId, clock_gettime};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

/// How long a new mount waits for its subscription. A later one begins with a gap.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the thread checks whether the mount has ended.
const STOP_POLL: Duration = Duration::from_secs(1);
/// How much older than its commit the time of a change is taken to be, with the difference between the hosts' clocks.
const STAMP_AGE_SECONDS: i64 = 30;

/// The counters of the option `notify`.
#[derive(Clone, Default)]
pub(crate) struct EchoMetrics {
    changes: Counter,
    weakened: Counter,
    gaps: Counter,
}

impl EchoMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let help = "Changes of other hosts that a mount with the option notify has heard of";
        registry.register("holdfast_client_notify_changes", help, metrics.changes.clone());
        let help = "Events of other hosts' changes that were replaced by weaker ones, because a name was in use";
        registry.register("holdfast_client_notify_weakened", help, metrics.weakened.clone());
        let help = "Times that a mount has missed changes, and has raised an event on every directory instead";
        registry.register("holdfast_client_notify_gaps", help, metrics.gaps.clone());
        metrics
    }
}

/// Ends the echoes when it is dropped.
pub(crate) struct Subscription(Arc<AtomicBool>);

impl Drop for Subscription {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// The parts of a mount that echoes need.
pub(crate) struct Parts {
    pub stage: Arc<Stage>,
    pub mount: Mount,
    /// The descriptor of `/dev/fuse`.
    pub channel: RawFd,
    pub store: Option<Arc<Store>>,
    pub client: Client,
    pub metrics: EchoMetrics,
    /// A previous worker has served the mount.
    pub is_inherited: bool,
}

/// Starts the echoes of a mount that is being served, or says why it cannot have any. For a new mount, blocks until no
/// later change can be missed.
pub(crate) fn subscribe(parts: Parts) -> std::io::Result<Subscription> {
    let Parts { stage, mount, channel, store, client, metrics, is_inherited } = parts;
    if mount.is_by_helper() && !is_inherited {
        tracing::warn!(
            notice = tracing::field::Empty,
            "the option notify raises only ATTRIB in directories that this user does not own. Mount as root to get \
             exact events everywhere"
        );
    }
    let flushing = client.clone();
    let is_flushed = Arc::new(move || flushing.is_flushed() || flushing.is_over());
    let hold = Hold::new(stage.clone(), Anchor { mount, channel }, is_flushed)?;
    let (sender, batches) = mpsc::channel();
    let recorded = store.as_ref().and_then(|store| store.memory().get(Key::ECHO_CURSOR)?.read().ok());
    let mut follower = Follower {
        host: MountHost::new(stage, hold, is_inherited),
        echoes: Echoes::default(),
        client,
        sender,
        batches,
        store,
        metrics,
        cursor: recorded,
        recorded,
        heard: now(),
        has_missed: is_inherited && recorded.is_none(),
        is_failing: false,
    };
    follower.ask();
    if !is_inherited {
        if !follower.host.can_evict() {
            tracing::warn!(
                notice = tracing::field::Empty,
                "on this kernel, the option notify raises only ATTRIB and MODIFY for a name that a program here has looked \
                 up. Exact events need Linux 6.18"
            );
        }
        let probed = follower.host.probe();
        follower.note(probed);
        follower.has_missed |= !follower.receive(START_TIMEOUT);
    }
    let is_stopped = Arc::<AtomicBool>::default();
    let subscription = Subscription(is_stopped.clone());
    std::thread::Builder::new().name("notify".into()).spawn(move || follower.run(&is_stopped))?;
    Ok(subscription)
}

struct Follower {
    host: MountHost,
    echoes: Echoes,
    client: Client,
    sender: Subscriber,
    batches: Receiver<Option<Changes>>,
    store: Option<Arc<Store>>,
    metrics: EchoMetrics,
    cursor: Option<Cursor>,
    /// The cursor in the recovery journal.
    recorded: Option<Cursor>,
    /// When the last batch without a gap has arrived.
    heard: Timestamp,
    /// Changes were missed that the leader does not know of.
    has_missed: bool,
    is_failing: bool,
}

impl Follower {
    fn run(mut self, is_stopped: &AtomicBool) {
        self.host.sift_inherited();
        let mut is_behind = false;
        while !is_stopped.load(Ordering::SeqCst) {
            self.receive(if is_behind { Duration::ZERO } else { STOP_POLL });
            is_behind = self.echoes.catch_up(&mut self.host);
            self.has_missed |= self.host.rest().is_err() | self.host.take_timeout();
            self.record();
            self.count();
        }
    }

    fn ask(&self) {
        self.client.await_changes(self.cursor, self.sender.clone());
    }

    /// Repeats the next batch. Returns false if none has come in time.
    fn receive(&mut self, timeout: Duration) -> bool {
        let Ok(batch) = self.batches.recv_timeout(timeout) else { return false };
        let Some(mut batch) = batch else {
            tracing::warn!(
                notice = tracing::field::Empty,
                "the option notify has no effect until the cluster has feature level 5. Upgrade every server, then \
                 run: holdfast admin upgrade finalize"
            );
            return false;
        };
        if self.is_failing {
            let probed = self.host.probe();
            self.note(probed);
        }
        if !self.is_failing {
            batch.has_gap |= std::mem::take(&mut self.has_missed);
            self.repeat(&batch);
        }
        self.cursor = Some(batch.next);
        self.record();
        self.ask();
        true
    }

    /// Records where the next worker can go on. It gets no cursor while only this one knows of events that are owed.
    fn record(&mut self) {
        let settled = self.cursor.filter(|_| !self.has_missed && !self.echoes.is_behind());
        let is_changed = std::mem::replace(&mut self.recorded, settled) != settled;
        match (self.store.as_ref().filter(|_| is_changed), settled) {
            (Some(store), Some(cursor)) => store.put(Key::ECHO_CURSOR, &cursor),
            (Some(store), None) => store.remove(Key::ECHO_CURSOR),
            (None, _) => {}
        }
    }

    fn repeat(&mut self, batch: &Changes) {
        if batch.has_gap {
            self.host.set_gap_began(Timestamp { seconds: self.heard.seconds - STAMP_AGE_SECONDS, ..self.heard });
        } else {
            self.heard = now();
        }
        self.host.begin_batch(batch);
        self.echoes.repeat(&mut self.host, batch);
        let rested = self.host.rest();
        self.note(rested);
        self.has_missed |= self.host.take_timeout();
    }

    fn count(&mut self) {
        let counts = self.echoes.take_counts();
        self.metrics.changes.inc_by(counts.changes);
        self.metrics.weakened.inc_by(counts.weakened);
        self.metrics.gaps.inc_by(counts.gaps);
    }

    /// Notes whether the performer could enter the file system.
    fn note(&mut self, entered: Result<(), Errno>) {
        let was_failing = std::mem::replace(&mut self.is_failing, entered.is_err());
        let Err(errno) = entered else { return };
        self.has_missed = true;
        let reason = match errno {
            Errno::ROFS => "the file system is read-only. Mount it as root with -o ro,notify, not by a remount",
            Errno::TIMEDOUT => "the mount point is gone, and the mount cannot flush its changes. Check the servers",
            Errno::NOSYS => "that needs Linux 5.6",
            _ => "the mount cannot open itself. Leave its mount point in place, or mount as root",
        };
        if !was_failing {
            tracing::warn!(notice = tracing::field::Empty, %errno, "the option notify raises no events: {reason}");
        }
    }
}

fn now() -> Timestamp {
    Timestamp { seconds: clock_gettime(ClockId::Realtime).tv_sec, nanos: 0 }
}
