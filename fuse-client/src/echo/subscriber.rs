//! The thread that asks the leader for the volume's changes, and has the core repeat them.
//!
//! Invariants:
//! * It asks for the next changes only after it has repeated the last, so the backlog is the leader's.
//! * A new worker goes on behind the last batch that was repeated in full. If events were still owed, it begins with a gap.
//! * An answer from which the leader has left changes out counts only if no watch can have needed them when it arrives.

use super::anchor::Anchor;
use super::hold::Hold;
use super::host::MountHost;
use super::stage::Stage;
use super::watches::Watches;
use crate::journal::Store;
use crate::mount::{Mount, device_number};
use holdfast_client::echo::{Echoes, PUBLISHED_WITHIN};
use holdfast_client::recovery_journal::Key;
use holdfast_client::{Client, Heard, Subscriber};
use holdfast_telemetry::metrics::{Counter, Registry};
use holdfast_types::Timestamp;
use holdfast_wire::changes::{CHANGES_MAX, Changes, Cursor, Interest};
use holdfast_wire::level::Feature;
use rustix::fd::RawFd;
use rustix::io::Errno;
use rustix::time::{ClockId, clock_gettime};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

/// How long a new mount waits for its subscription. A later one begins with a gap.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the thread checks whether the mount has ended, if it hears nothing.
const STOP_POLL: Duration = Duration::from_secs(10);
/// A smaller batch costs less than a filter does.
const FILTERED_CHANGES_MIN: usize = 16;
/// The least time between two filters, because building one sorts all the kernel's inodes.
const FILTER_AGE_MIN: Duration = Duration::from_secs(1);
/// The pause after an answer from which the leader has left everything out.
const FILTERED_PAUSE: Duration = Duration::from_millis(200);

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
        let help = "Times that a mount has missed changes, and has compared its directories instead";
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
    /// The option `notify` was given. The mount then echoes whether or not it finds a watch, and warns if it cannot.
    pub is_requested: bool,
}

/// Starts the echoes of a mount that is being served, or says why it cannot have any. For a new mount, blocks until no
/// later change can be missed.
pub(crate) fn subscribe(parts: Parts) -> std::io::Result<Subscription> {
    let Parts { stage, mount, channel, store, client, metrics, is_inherited, is_requested } = parts;
    if is_requested && mount.is_by_helper() && !is_inherited {
        tracing::warn!(
            notice = tracing::field::Empty,
            "the option notify raises only ATTRIB in directories that this user does not own. Mount as root to get \
             exact events everywhere"
        );
    }
    let watches = Watches::on(mount.device().and_then(device_number).filter(|_| !is_requested));
    let flushing = client.clone();
    let is_flushed = Arc::new(move || flushing.is_flushed() || flushing.is_over());
    let hold = Hold::new(stage.clone(), Anchor { mount, channel }, is_flushed)?;
    let (sender, batches) = mpsc::channel();
    let memory = store.as_ref().map(|store| store.memory()).unwrap_or_default();
    let cursor = memory.get(Key::ECHO_CURSOR).and_then(|value| value.read().ok());
    let time = memory.get(Key::ECHO_TIME).and_then(|value| value.read().ok());
    let (complete_to, is_alone) = time.unwrap_or((now(), false));
    let progress = Progress { cursor, complete_to, is_alone };
    let mut follower = Follower {
        has_missed: stage.threads().has_predecessor() && cursor.is_none() && !is_alone,
        host: MountHost::new(stage.clone(), hold, is_inherited),
        stage,
        echoes: Echoes::default(),
        watches,
        client,
        sender,
        batches,
        store,
        metrics,
        is_requested,
        progress,
        asked_at: Instant::now(),
        recorded: progress,
        filter: Filter::None,
        filtered: (Instant::now(), 0),
        may_have_had_company: is_alone,
        is_failing: false,
    };
    follower.ask();
    if !is_inherited {
        follower.begin();
    }
    let is_stopped = Arc::<AtomicBool>::default();
    let subscription = Subscription(is_stopped.clone());
    std::thread::Builder::new().name("notify".into()).spawn(move || follower.run(&is_stopped))?;
    Ok(subscription)
}

/// How far the watchers have come.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Progress {
    cursor: Option<Cursor>,
    /// They have had all events before this time.
    complete_to: Timestamp,
    /// The mount has no cursor because it is the only one.
    is_alone: bool,
}

/// The changes that the leader was asked to leave out.
enum Filter {
    None,
    /// Those outside the inodes that the kernel had at this count of its gains.
    Outside(Interest, u64),
    /// All, because this host had no watch.
    All,
}

struct Follower {
    stage: Arc<Stage>,
    host: MountHost,
    echoes: Echoes,
    watches: Watches,
    client: Client,
    sender: Subscriber,
    batches: Receiver<Heard>,
    store: Option<Arc<Store>>,
    metrics: EchoMetrics,
    is_requested: bool,
    progress: Progress,
    /// When it last asked for changes.
    asked_at: Instant,
    /// What the recovery journal has.
    recorded: Progress,
    filter: Filter,
    /// When a filter was built last, and the kernel's gains at the last batch.
    filtered: (Instant, u64),
    /// Changes were missed that the leader does not know of.
    has_missed: bool,
    /// The previous worker was alone, and this one may have released the volume lease before it has subscribed.
    may_have_had_company: bool,
    is_failing: bool,
}

impl Follower {
    fn begin(&mut self) {
        if self.is_requested {
            if !self.host.can_evict() {
                tracing::warn!(
                    notice = tracing::field::Empty,
                    "on this kernel, the option notify raises only ATTRIB and MODIFY for a name that a program here has \
                     looked up. Exact events need Linux 6.18"
                );
            }
            let probed = self.host.probe();
            self.note(probed);
        }
        self.has_missed |= !self.receive(START_TIMEOUT);
    }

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

    fn ask(&mut self) {
        self.asked_at = Instant::now();
        let interest = match &self.filter {
            Filter::None => None,
            Filter::Outside(interest, _) => Some(interest.clone()),
            Filter::All => Some(Interest::default()),
        };
        // Below level 6 the worker may be rolled back to one that has no stage, and would take an echo for a change.
        let needs = (!self.is_requested).then_some(Feature::DefaultNotify);
        self.client.await_changes(self.progress.cursor, interest, needs, self.sender.clone());
    }

    /// Deals with the next answer. Returns false if none has come in time.
    fn receive(&mut self, timeout: Duration) -> bool {
        match self.batches.recv_timeout(timeout) {
            Ok(Heard::Changes { batch, complete_to }) => {
                let pause = self.on_batch(batch, complete_to);
                self.record();
                std::thread::sleep(pause);
                self.ask();
            }
            Ok(Heard::Alone(time)) => self.on_alone(time),
            Ok(Heard::Unsupported) => {}
            Err(_) => return false,
        }
        true
    }

    fn on_alone(&mut self, time: Option<Timestamp>) {
        self.may_have_had_company = false;
        self.stage.local().stop();
        if self.has_missed && self.may_echo() {
            self.has_missed = false;
            self.echoes.on_missed(&mut self.host, self.progress.complete_to);
        }
        self.echoes.on_alone(&mut self.host);
        self.filter = Filter::None;
        self.progress =
            Progress { cursor: None, complete_to: time.unwrap_or(self.progress.complete_to), is_alone: true };
    }

    /// Whether an echo is possible, and a watch may exist to hear it.
    fn may_echo(&mut self) -> bool {
        if !self.watches.may_exist() {
            self.has_missed = false;
            return false;
        }
        if self.is_failing {
            let probed = self.host.probe();
            self.note(probed);
        }
        !self.is_failing
    }

    /// Returns how long to wait before the next request.
    fn on_batch(&mut self, mut batch: Changes, complete_to: Option<Timestamp>) -> Duration {
        self.stage.local().start();
        self.has_missed |= std::mem::take(&mut self.may_have_had_company);
        let has_news = batch.has_gap || self.has_missed || self.progress.cursor.is_some_and(|at| at != batch.next);
        let mut pause = Duration::ZERO;
        if has_news && !self.may_echo() {
            self.echoes.skip();
            self.stage.local().skip();
            self.filter = Filter::All;
            // A leader below level 6 leaves nothing out, and may have more.
            pause = if batch.changes.len() < CHANGES_MAX { self.watches.pause() } else { pause };
        } else if has_news && !self.is_filter_valid() {
            // The leader still has these changes, because only the next request confirms them.
            self.filter = Filter::None;
            return pause;
        } else {
            batch.has_gap |= std::mem::take(&mut self.has_missed);
            self.repeat(&batch);
            self.choose_filter(has_news, batch.changes.len());
            if matches!(self.filter, Filter::Outside(..)) && batch.changes.is_empty() {
                pause = FILTERED_PAUSE;
            }
        }
        if complete_to.is_some() && !self.has_missed && !self.echoes.owes_events() {
            self.host.set_complete_at(self.asked_at - PUBLISHED_WITHIN);
        }
        let complete_to = complete_to.filter(|_| !self.has_missed).unwrap_or(self.progress.complete_to);
        self.progress = Progress { cursor: Some(batch.next), complete_to, is_alone: false };
        pause
    }

    /// Whether no watch can have needed what the leader has left out.
    fn is_filter_valid(&self) -> bool {
        match self.filter {
            Filter::None => true,
            Filter::Outside(_, gains) => gains == self.stage.view().cache().known().gains(),
            Filter::All => false,
        }
    }

    /// A filter pays while many changes come, and the kernel gets no new inodes.
    fn choose_filter(&mut self, has_news: bool, changes: usize) {
        let known = self.stage.view().cache().known();
        let gains = known.gains();
        let is_steady = std::mem::replace(&mut self.filtered.1, gains) == gains;
        if !has_news && matches!(self.filter, Filter::Outside(..)) {
            self.filter = Filter::None;
        } else if is_steady && changes >= FILTERED_CHANGES_MIN && self.filtered.0.elapsed() >= FILTER_AGE_MIN {
            let interest = Interest::of(known.all());
            self.echoes.narrow(&interest);
            self.filter = Filter::Outside(interest, gains);
            self.filtered.0 = Instant::now();
        }
    }

    /// Records where the next worker can go on. It gets no cursor while only this one knows of events that are owed.
    fn record(&mut self) {
        let is_owed = self.has_missed || self.echoes.owes_events();
        let settled = if is_owed { Progress { cursor: None, is_alone: false, ..self.recorded } } else { self.progress };
        let is_changed = std::mem::replace(&mut self.recorded, settled) != settled;
        let Some(store) = self.store.as_ref().filter(|_| is_changed) else { return };
        match settled.cursor {
            Some(cursor) => store.put(Key::ECHO_CURSOR, &cursor),
            None => store.remove(Key::ECHO_CURSOR),
        }
        store.put(Key::ECHO_TIME, &(settled.complete_to, settled.is_alone));
    }

    fn repeat(&mut self, batch: &Changes) {
        self.host.begin_batch(batch);
        self.echoes.repeat(&mut self.host, batch, self.progress.complete_to);
        let rested = self.host.rest();
        self.note(rested);
        self.has_missed |= self.host.take_timeout();
    }

    fn count(&mut self) {
        let counts = self.echoes.take_counts();
        self.metrics.changes.inc_by(counts.changes);
        self.metrics.weakened.inc_by(counts.weakened);
        self.metrics.gaps.inc_by(counts.gaps);
        if counts.gaps > 0 {
            tracing::info!(
                "a gap in the events of other hosts: the mount has missed changes, and compares its directories to raise \
                 their events. The usual cause is a new metadata leader, a pause, or a host that has crashed"
            );
        }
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
        match (was_failing, self.is_requested) {
            (true, _) => {}
            (false, true) => {
                tracing::warn!(notice = tracing::field::Empty, %errno, "the option notify raises no events: {reason}");
            }
            (false, false) => tracing::info!(%errno, "other hosts' changes raise no events: {reason}"),
        }
    }
}

fn now() -> Timestamp {
    Timestamp { seconds: clock_gettime(ClockId::Realtime).tv_sec, nanos: 0 }
}
