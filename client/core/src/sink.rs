//! Collects the effects of a step. Owns the time, the random numbers, the timers and the tickets.

mod calls;
mod sent;

pub(crate) use calls::{Calls, Doubt, OpenWait, WaitFor};
pub(crate) use sent::{Fate, Sent, SentChange};

use crate::call::{Call, CallId, Caller, Reply};
use crate::config::Config;
use crate::effect::{Effect, Expired, Notice, Ticket};
use crate::error::ClientError;
use crate::journal::{CachedReply, Journal, Loss, Origin};
use crate::recovery_journal::{Key, Kind};
use holdfast_types::prng::Prng;
use holdfast_types::{Epoch, FileName, GroupId, InjectedBug, InodeId, Instant, ShardId};
use holdfast_wire::lease::{Recall, Scope};
use std::collections::BTreeSet;
use std::time::Duration;

/// Servers that answer, and fail, as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Service {
    /// The leader of a shard.
    Shard(ShardId),
    /// The primary of a group in one view.
    Group(GroupId, Epoch),
}

/// What is due when a timer fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    RetryMetadata(u64),
    RetryStorage(u64),
    /// One retry to a service that has no retry budget left.
    Probe(Service),
    /// A request to a storage node may be overdue.
    Overdue,
    /// No server has answered as this shard's leader yet.
    CheckLeader(ShardId),
    /// The timeout of a call on a soft mount.
    Call(CallId),
    /// A flush, commit or release of a file.
    File(InodeId),
    Renew,
    PollRecalls,
    AccessTimes,
    RecoveryRenew,
    /// A query for the free space.
    Space,
    /// A search for idle write leases.
    Leases,
    /// The turn on an inode may be idle or overdue.
    Turn(InodeId),
    /// A server has refused the report of a pause.
    ReportPause,
    /// A server has refused to announce file sizes.
    AwaitGrowth,
    /// A server has refused to tell the volume's changes.
    AwaitChanges,
    /// A write has waited long enough for its close.
    ReportWrites,
    /// The query about suspended pages is to be repeated, or its answer is overdue.
    Revalidate,
    /// A batch has lingered long enough.
    Batch,
    /// A wait under the rate limits is over.
    Throttle,
}

/// Calls that were answered from the caches on a shared volume.
#[derive(Clone, Copy, Default)]
pub(crate) struct Hits {
    pub names: u64,
    pub reads: u64,
}

/// What [`Sink::ensure`] does about a broken invariant.
#[derive(Clone, Copy)]
enum OnBroken {
    Panic,
    Report,
    /// It has reported one, and each step may break it again.
    Ignore,
}

pub(crate) struct Sink {
    pub calls: Calls,
    pub journal: Journal,
    pub hits: Hits,
    now: Instant,
    prng: Prng,
    effects: Vec<Effect>,
    timers: BTreeSet<(Instant, Timer)>,
    /// The time of the shell's one timer.
    timer_set: Option<Instant>,
    tickets: u64,
    /// The shell carries out [`Effect::Expire`].
    expires: bool,
    has_lost_writes: bool,
    on_broken: OnBroken,
}

impl Sink {
    pub fn new(config: &Config, now: Instant, seed: u64) -> Self {
        Self {
            calls: Calls::default(),
            journal: Journal::new(config.keeps_journal),
            hits: Hits::default(),
            now,
            prng: Prng::new(seed),
            effects: Vec::new(),
            timers: BTreeSet::new(),
            timer_set: None,
            tickets: 0,
            expires: config.expires_kernel_cache && !config.bugs.has(InjectedBug::KernelCacheOutlivesRecall),
            has_lost_writes: false,
            on_broken: if config.follows_crash || config.bugs.any() { OnBroken::Report } else { OnBroken::Panic },
        }
    }

    pub fn begin_step(&mut self, now: Instant) {
        self.now = self.now.max(now);
    }

    /// Hands out the step's effects. The journal comes first, so that nothing leaves before it is recorded.
    pub fn end_step(&mut self, effects: &mut Vec<Effect>) {
        let changes = self.journal.take_changes();
        if !changes.is_empty() {
            effects.push(Effect::Journal(changes));
        }
        effects.append(&mut self.effects);
        let next = self.timers.first().map(|(at, _)| *at);
        if std::mem::replace(&mut self.timer_set, next) != next {
            effects.extend(next.map(|at| Effect::SetTimer { at }));
        }
    }

    /// Forgets the timers and wait lists of a session that has ended. The calls stay open.
    pub fn end_session(&mut self) {
        self.timers.retain(|(_, timer)| matches!(timer, Timer::Call(_)));
        self.calls.clear_waits();
    }

    pub fn now(&self) -> Instant {
        self.now
    }

    pub fn prng(&mut self) -> &mut Prng {
        &mut self.prng
    }

    pub fn ticket(&mut self) -> Ticket {
        self.tickets += 1;
        Ticket(self.tickets)
    }

    pub fn emit(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub fn notify(&mut self, notice: Notice) {
        self.has_lost_writes |= matches!(notice, Notice::WriteLost { .. });
        self.emit(Effect::Notify(notice));
    }

    /// Asserts an invariant of the mount's state. A panic ends the worker before any effect of the step runs, and the
    /// next one starts afresh from the recovery journal. If that leads to the same state, every worker would end, and
    /// the buffered writes would never be stored. So a worker that follows a crash only reports it.
    #[track_caller]
    pub fn ensure(&mut self, holds: bool, invariant: &'static str) {
        match self.on_broken {
            _ if holds => {}
            OnBroken::Panic => panic!("an invariant is broken: {invariant}"),
            OnBroken::Report => {
                self.on_broken = OnBroken::Ignore;
                self.notify(Notice::InvariantBroken { invariant });
            }
            OnBroken::Ignore => {}
        }
    }

    /// Whether the mount has refused a write or reported lost ones since the last call.
    pub fn take_has_lost_writes(&mut self) -> bool {
        std::mem::take(&mut self.has_lost_writes)
    }

    pub fn timer_at(&mut self, at: Instant, timer: Timer) {
        self.timers.insert((at, timer));
    }

    pub fn timer_in(&mut self, delay: Duration, timer: Timer) {
        self.timer_at(self.now + delay, timer);
    }

    pub fn pop_due_timer(&mut self) -> Option<Timer> {
        self.timers.first().filter(|(at, _)| *at <= self.now)?;
        self.timers.pop_first().map(|(_, timer)| timer)
    }

    // ---- calls ----

    /// Answers a call, unless it is answered already.
    pub fn complete(&mut self, caller: impl Into<Caller>, result: Result<Reply, ClientError>) {
        let Caller::Call(id) = caller.into() else { return };
        self.has_lost_writes |= result.is_err() && matches!(self.calls.get(id), Some(Call::Write { .. }));
        if self.calls.end(id) {
            self.emit(Effect::Complete { id, result });
        }
    }

    pub fn fail(&mut self, caller: impl Into<Caller>, error: impl Into<ClientError>) {
        self.complete(caller, Err(error.into()));
    }

    pub fn fail_all(&mut self, error: &ClientError) {
        for (id, _) in self.calls.all() {
            self.fail(id, error.clone());
        }
    }

    /// Fails a call with an error that is reported only once.
    pub fn report_loss(&mut self, id: CallId, error: ClientError) {
        self.cache_loss(id, &error);
        self.fail(id, error);
    }

    /// A call has consumed an error. If a new worker repeats the call, it must fail in the same way.
    pub fn cache_loss(&mut self, id: CallId, error: &ClientError) {
        self.cache_reply(id, u64::MAX, |call| CachedReply::Failed { call, why: Loss::of(error) });
    }

    /// Journals the outcome of a call. `slot` tells the records of one kernel request apart.
    pub fn cache_reply(&mut self, id: CallId, slot: u64, reply: impl FnOnce(String) -> CachedReply) {
        if let Some(Origin { request, call }) = self.origin(id) {
            self.journal.put(Key(Kind::Request, request, slot), &reply(call));
        }
    }

    /// `None`: no worker will repeat the call.
    pub fn origin(&self, id: CallId) -> Option<Origin> {
        if self.journal.is_on() { self.calls.origin(id) } else { None }
    }

    // ---- the kernel cache ----

    /// Invalidates the kernel cache before any request of this step or a later one is sent.
    pub fn expire(&mut self, expired: Expired) {
        if self.expires && !matches!(&expired, Expired::Inodes(inodes) if inodes.is_empty()) {
            self.emit(Effect::Expire(expired));
        }
    }

    /// Expires the attributes of inodes and, of those that are directories, one name or all.
    pub fn expire_with_entries(&mut self, entries: Vec<(InodeId, Option<FileName>)>) {
        if !entries.is_empty() {
            self.expire(Expired::Inodes(entries.iter().map(|(inode, _)| *inode).collect()));
            self.expire(Expired::Entries(entries));
        }
    }

    pub fn expire_recalled(&mut self, recalls: &[Recall]) {
        let mut entries = Vec::new();
        for recall in recalls {
            match recall.scope {
                Scope::Volume => return self.expire(Expired::All),
                Scope::Inode(inode) => entries.push((inode, recall.entry.clone())),
            }
        }
        self.expire_with_entries(entries);
    }
}
