//! The single owner of the core.
//!
//! A caller that submits an input while the owner is idle becomes the worker until the queue is empty. Other callers
//! only enqueue. This gives one event loop without the two thread hand-overs that a dedicated thread would cost each
//! write.
//!
//! * Inputs are handled in queue order, and effects start in the order that the core emits them.
//! * A worker that has done its share hands the rest to a task, so disk threads and connection tasks get back to their
//!   I/O.
//! * Nothing here waits: effects are queued for threads, sockets and tasks. Any thread may therefore submit inputs,
//!   including the runtime's, and an effect may submit the next input without taking a lock twice.
//! * A panic in the worker leaves the core in an unknown state. The owner is then dead, and the node stops.

use crate::clock::now;
use crate::inlet::Inlet;
use crate::shell::{Shell, say_catching_up};
use holdfast_rpc::TraceContext;
use holdfast_storage_core::{Effect, Input, StorageCore};
use holdfast_wire::admin::HeldByNode;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError, Weak};
use tokio::sync::watch;

/// Approximate limit on the inputs that one caller handles. They take less time than a sync.
const SHARE: usize = 64;

/// The core, its shell and its input queue.
pub(crate) struct Owner {
    inbox: Mutex<Inbox>,
    machine: Mutex<Machine>,
    dead: watch::Sender<bool>,
    idle: watch::Sender<bool>,
    me: Weak<Owner>,
    runtime: tokio::runtime::Handle,
}

#[derive(Default)]
struct Inbox {
    /// Each with the trace fields of its frame.
    inputs: VecDeque<(Input, TraceContext)>,
    /// A worker is running and will drain the queue.
    busy: bool,
    closed: bool,
}

struct Machine {
    core: StorageCore,
    shell: Shell,
    effects: Vec<Effect>,
}

/// Marks the owner dead if the worker panics.
struct Work<'a> {
    owner: &'a Owner,
    done: bool,
}

impl Drop for Work<'_> {
    fn drop(&mut self) {
        if !self.done {
            self.owner.inbox().closed = true;
            self.owner.dead.send_replace(true);
        }
    }
}

impl Owner {
    /// `me` is the owner that is being made. Must be called within a tokio runtime.
    pub fn new(core: StorageCore, shell: Shell, me: &Weak<Self>) -> Self {
        let machine = Machine { core, shell, effects: Vec::new() };
        Self {
            inbox: Mutex::default(),
            machine: Mutex::new(machine),
            dead: watch::channel(false).0,
            idle: watch::channel(false).0,
            me: Weak::clone(me),
            runtime: tokio::runtime::Handle::current(),
        }
    }

    fn inbox(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues inputs in order, and drains the queue unless another thread is already doing so.
    pub fn submit(&self, inputs: impl IntoIterator<Item = Input>) {
        self.queue(inputs.into_iter().map(|input| (input, TraceContext::default())));
    }

    /// Like [`Self::submit`], for an input that came in a frame with these trace fields.
    pub fn receive(&self, input: Input, header: TraceContext) {
        self.queue([(input, header)]);
    }

    fn queue(&self, inputs: impl IntoIterator<Item = (Input, TraceContext)>) {
        {
            let mut inbox = self.inbox();
            if inbox.closed {
                return;
            }
            inbox.inputs.extend(inputs);
            if inbox.busy || inbox.inputs.is_empty() {
                return;
            }
            inbox.busy = true;
        }
        self.work();
    }

    /// Works until the queue is empty, or the share is done and a task takes over.
    fn work(&self) {
        // Declared first, so that frames are encrypted and written after the core's lock is released.
        let _cork = holdfast_rpc::Cork::insert();
        let mut work = Work { owner: self, done: false };
        let mut machine = self.machine.lock().unwrap_or_else(PoisonError::into_inner);
        let (mut batch, mut done) = (VecDeque::new(), 0);
        loop {
            {
                let mut inbox = self.inbox();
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
                    self.runtime.spawn(async move { owner.work() });
                    break;
                }
            }
            done += batch.len();
            let ticks = batch.iter().any(|(input, _)| matches!(input, Input::Tick));
            machine.run(&mut batch);
            let is_idle = machine.core.is_idle() && (ticks || *self.idle.borrow());
            self.idle.send_if_modified(|known| std::mem::replace(known, is_idle) != is_idle);
        }
        work.done = true;
    }

    /// Looks at the core, between two inputs.
    pub fn look<T>(&self, at: impl FnOnce(&StorageCore) -> T) -> T {
        at(&self.machine.lock().unwrap_or_else(PoisonError::into_inner).core)
    }

    /// What the core knows and holds, for an administrator.
    pub fn held(&self) -> HeldByNode {
        self.look(StorageCore::held)
    }

    /// Becomes true when the core has panicked.
    pub fn dead(&self) -> watch::Receiver<bool> {
        self.dead.subscribe()
    }

    /// Whether the core has been idle since the last tick.
    pub fn idle(&self) -> watch::Receiver<bool> {
        self.idle.subscribe()
    }

    /// Stops accepting inputs and releases the shell's resources, so that the node can shut down.
    pub fn close(&self) {
        self.inbox().closed = true;
        self.machine.lock().unwrap_or_else(PoisonError::into_inner).shell.close();
    }
}

impl Inlet for Owner {
    fn send(&self, input: Input) {
        self.submit([input]);
    }
}

impl Machine {
    fn run(&mut self, inputs: &mut VecDeque<(Input, TraceContext)>) {
        for (input, header) in inputs.drain(..) {
            let ticks = matches!(input, Input::Tick);
            self.shell.timings.steps(&input, header);
            self.core.step(now(), input, &mut self.effects);
            for effect in self.effects.drain(..) {
                self.shell.start(effect);
            }
            if self.shell.map_version() != self.core.map_version() {
                self.shell.map_changed(self.core.map(), self.core.operators());
            }
            if ticks {
                self.core.catching_up(now()).iter().for_each(say_catching_up);
            }
        }
        self.shell.totals.waiting(self.shell.timings.waiting());
        self.shell.totals.copied(self.core.copied());
        self.shell.totals.counted(&self.core.counters());
    }
}
