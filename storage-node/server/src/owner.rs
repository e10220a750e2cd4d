//! The owner of the node's cores: one for each slice, each with its own queue and lock.
//!
//! A caller that submits an input while its slice is idle becomes that slice's worker until the queue is empty. Other
//! callers only enqueue. This gives one event loop per slice without the two thread hand-overs that a dedicated thread
//! would cost each write.
//!
//! * A slice handles inputs in queue order, and effects start in the order that its core emits them.
//! * An input for all slices enters every queue before the next such input enters any.
//! * A worker that has done its share hands the rest to a task, so disk threads and connection tasks get back to their
//!   I/O.
//! * Nothing here waits: effects are queued for threads, sockets and tasks. Any thread may therefore submit inputs,
//!   including the runtime's.
//! * No thread holds the locks of two cores. If an effect submits an input to an idle slice, a task runs that slice.
//! * A panic that the core does not confine to one replica leaves it in an unknown state. The owner is then dead, and the node stops.

use crate::clock::now;
use crate::disk::Disk;
use crate::inlet::Inlet;
use crate::shell::{Shell, log_catching_up};
use holdfast_rpc::{Cork, TraceContext};
use holdfast_storage_core::{Effect, Input, Route, Slices, StorageCore, combine};
use holdfast_types::DiskId;
use holdfast_wire::admin::{GroupScrub, HeldByNode};
use holdfast_wire::audit::AuditReport;
use holdfast_wire::evidence::NodeEvidence;
use holdfast_wire::fences::OpenFences;
use holdfast_wire::loss::KeptReplicas;
use holdfast_wire::rate_cap::VolumesInUse;
use parking_lot::Mutex;
use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use tokio::sync::watch;

/// Approximate limit on the inputs of one slice that one caller handles. They take less time than a sync.
const SHARE: usize = 64;
const _: () = assert!(Slices::MAX <= u32::BITS, "a set of slices is a bit mask");

thread_local! {
    /// This thread is the worker of a slice.
    static IS_WORKER: Cell<bool> = const { Cell::new(false) };
}

/// An input with the trace fields of its frame.
type Queued = (Input, TraceContext);

/// The cores, their shells and their input queues.
pub(crate) struct Owner {
    routing: Slices,
    slices: Vec<Slice>,
    /// Held while an input enters all queues.
    broadcast: Mutex<()>,
    dead: watch::Sender<bool>,
    active: watch::Sender<usize>,
    me: Weak<Owner>,
    runtime: tokio::runtime::Handle,
}

/// Aligned so that two slices share no cache line.
#[repr(align(128))]
struct Slice {
    inbox: Mutex<Inbox>,
    machine: Mutex<Machine>,
}

#[derive(Default)]
struct Inbox {
    inputs: VecDeque<Queued>,
    /// A worker is running and will drain the queue.
    busy: bool,
    closed: bool,
}

struct Machine {
    core: StorageCore,
    shell: Shell,
    effects: Vec<Effect>,
    /// The core has been idle since the last tick.
    is_idle: bool,
}

/// Marks its thread as a worker, and the owner as dead if the worker panics.
struct Work<'a> {
    owner: &'a Owner,
    done: bool,
}

impl<'a> Work<'a> {
    fn begin(owner: &'a Owner) -> Self {
        IS_WORKER.set(true);
        Self { owner, done: false }
    }
}

impl Drop for Work<'_> {
    fn drop(&mut self) {
        IS_WORKER.set(false);
        if !self.done {
            self.owner.close_inboxes();
            self.owner.dead.send_replace(true);
        }
    }
}

impl Slice {
    /// Queues inputs without running them.
    fn push(&self, inputs: impl IntoIterator<Item = Queued>) {
        self.inbox.lock().extend(inputs);
    }

    /// Queues inputs. Returns whether the caller has become the worker.
    fn claim(&self, inputs: impl IntoIterator<Item = Queued>) -> bool {
        let mut inbox = self.inbox.lock();
        inbox.extend(inputs);
        let is_claimed = !inbox.closed && !inbox.busy && !inbox.inputs.is_empty();
        inbox.busy |= is_claimed;
        is_claimed
    }
}

impl Inbox {
    fn extend(&mut self, inputs: impl IntoIterator<Item = Queued>) {
        if !self.closed {
            self.inputs.extend(inputs);
        }
    }
}

impl Owner {
    /// Takes a core and a shell for each of the slices. `me` is the owner that is being made. Must be called within a
    /// tokio runtime.
    pub fn new(routing: Slices, parts: impl Iterator<Item = (StorageCore, Shell)>, me: &Weak<Self>) -> Self {
        let slice = |(core, shell)| {
            let machine = Machine { core, shell, effects: Vec::new(), is_idle: false };
            Slice { inbox: Mutex::default(), machine: Mutex::new(machine) }
        };
        let slices: Vec<Slice> = parts.map(slice).collect();
        assert_eq!(slices.len(), routing.count(), "each slice has a core");
        Self {
            routing,
            slices,
            broadcast: Mutex::default(),
            dead: watch::channel(false).0,
            active: watch::channel(routing.count()).0,
            me: Weak::clone(me),
            runtime: tokio::runtime::Handle::current(),
        }
    }

    /// Queues inputs in order, and drains their queues unless other threads are already doing so.
    pub fn submit(&self, inputs: impl IntoIterator<Item = Input>) {
        let inputs = inputs.into_iter().map(|input| (input, TraceContext::default()));
        if self.routing == Slices::ONE { self.run(0, inputs) } else { self.spread(inputs) }
    }

    /// Like [`Self::submit`], for an input that came in a frame with these trace fields.
    pub fn receive(&self, input: Input, header: TraceContext) {
        match self.routing.route(&input) {
            Route::One(index) => self.run(index, [(input, header)]),
            Route::All => self.spread([(input, header)]),
        }
    }

    /// Queues inputs in their slices, and then runs those slices in turn. Other callers may get to them first.
    fn spread(&self, inputs: impl IntoIterator<Item = Queued>) {
        let mut touched = 0u32;
        for queued in inputs {
            match self.routing.route(&queued.0) {
                Route::One(index) => {
                    self.slices[index].push([queued]);
                    touched |= 1 << index;
                }
                Route::All => {
                    let copies = vec![queued; self.slices.len()];
                    let _order = self.broadcast.lock();
                    for (slice, copy) in self.slices.iter().zip(copies) {
                        slice.push([copy]);
                    }
                    touched = u32::MAX;
                }
            }
        }
        // The frames of all these slices leave together.
        let _cork = Cork::insert();
        for index in (0..self.slices.len()).filter(|index| touched & (1 << index) != 0) {
            self.run(index, []);
        }
    }

    /// Queues inputs in one slice, and drains its queue unless it has a worker.
    fn run(&self, index: usize, inputs: impl IntoIterator<Item = Queued>) {
        if !self.slices[index].claim(inputs) {
            return;
        }
        if !IS_WORKER.get() {
            self.work(index);
        } else if let Some(owner) = self.me.upgrade() {
            self.runtime.spawn(async move { owner.work(index) });
        }
    }

    /// Works until the slice's queue is empty, or the share is done and a task takes over.
    fn work(&self, index: usize) {
        // Declared first, so that frames are encrypted and written after the core's lock is released.
        let _cork = Cork::insert();
        let mut work = Work::begin(self);
        let slice = &self.slices[index];
        let mut machine = slice.machine.lock();
        let mut batch = VecDeque::new();
        let mut done = 0;
        loop {
            {
                let mut inbox = slice.inbox.lock();
                std::mem::swap(&mut batch, &mut inbox.inputs);
                if batch.is_empty() {
                    inbox.busy = false;
                    break;
                }
                if done >= SHARE
                    && let Some(owner) = self.me.upgrade()
                {
                    // `busy` stays set, so no other worker starts and the order is kept.
                    inbox.inputs = batch;
                    self.runtime.spawn(async move { owner.work(index) });
                    break;
                }
            }
            done += batch.len();
            let ticks = batch.iter().any(|(input, _)| matches!(input, Input::Tick));
            machine.run(&mut batch);
            let is_idle = machine.core.is_idle() && (ticks || machine.is_idle);
            if std::mem::replace(&mut machine.is_idle, is_idle) != is_idle {
                self.active.send_modify(|active| *active = if is_idle { *active - 1 } else { *active + 1 });
            }
        }
        work.done = true;
    }

    /// Looks at the first slice's core between two inputs, for what follows from the map alone. Its map is at least as
    /// new as the one that the node has acknowledged.
    pub fn look<T>(&self, at: impl FnOnce(&StorageCore) -> T) -> T {
        at(&self.slices[0].machine.lock().core)
    }

    /// Looks at each core in turn.
    fn look_at_all<T>(&self, at: impl Fn(&StorageCore) -> T) -> Vec<T> {
        self.slices.iter().map(|slice| at(&slice.machine.lock().core)).collect()
    }

    /// The node's evidence, for a heartbeat.
    pub fn evidence(&self) -> NodeEvidence {
        combine::evidence(self.look_at_all(StorageCore::evidence))
    }

    /// The node's open fences, for a heartbeat.
    pub fn open_fences(&self) -> Option<OpenFences> {
        combine::open_fences(self.look_at_all(StorageCore::open_fences))
    }

    /// The volumes whose rate limits the node needs, for a heartbeat.
    pub fn volumes_in_use(&self) -> Option<VolumesInUse> {
        combine::volumes_in_use(self.look_at_all(StorageCore::volumes_in_use))
    }

    /// The space that volumes ask for and hold, for a heartbeat.
    pub fn audit_report(&self) -> Option<AuditReport> {
        combine::audit_report(self.look_at_all(StorageCore::audit_report))
    }

    /// What the node knows and holds, for an administrator.
    pub fn held(&self) -> HeldByNode {
        combine::held(self.look_at_all(StorageCore::held))
    }

    /// The replicas that the node's primaries keep for their given-up blocks.
    pub fn kept(&self) -> KeptReplicas {
        combine::kept(self.look_at_all(StorageCore::kept))
    }

    /// Scrub status of the groups that this node is primary of.
    pub fn scrubs(&self) -> Vec<GroupScrub> {
        combine::scrubs(self.look_at_all(|core| core.scrubs(now())))
    }

    /// Becomes true when a core has panicked.
    pub fn dead(&self) -> watch::Receiver<bool> {
        self.dead.subscribe()
    }

    /// The number of cores that have not been idle since the last tick.
    pub fn active(&self) -> watch::Receiver<usize> {
        self.active.subscribe()
    }

    fn close_inboxes(&self) {
        for slice in &self.slices {
            slice.inbox.lock().closed = true;
        }
    }

    /// Stops accepting inputs and releases the shells' resources, so that the node can shut down.
    pub fn close(&self) {
        self.close_inboxes();
        for slice in &self.slices {
            slice.machine.lock().shell.close();
        }
    }

    /// Takes a disk from all slices. Their further commands for it fail.
    pub fn take_disk(&self, disk: DiskId) -> Option<Arc<Disk>> {
        self.slices.iter().fold(None, |taken, slice| slice.machine.lock().shell.disks.remove(&disk).or(taken))
    }
}

impl Inlet for Owner {
    fn send(&self, input: Input) {
        self.submit([input]);
    }
}

impl Machine {
    fn run(&mut self, inputs: &mut VecDeque<Queued>) {
        for (input, header) in inputs.drain(..) {
            let ticks = matches!(input, Input::Tick);
            self.shell.timings.steps(&input, header);
            self.core.step(now(), input, &mut self.effects);
            for effect in self.effects.drain(..) {
                self.shell.start(effect);
            }
            if self.shell.map_version() < self.core.map_version() {
                self.shell.map_changed(&self.core);
            }
            if ticks {
                for news in self.core.catching_up(now()) {
                    log_catching_up(&news);
                }
            }
        }
        self.shell.totals.waiting(self.shell.timings.waiting());
        let (bytes, groups) = self.core.copied();
        self.shell.totals.copied(bytes, groups);
        self.shell.totals.counted(self.core.counters());
    }
}
