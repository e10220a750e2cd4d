//! All that the mount reads of other processes, because FUSE does not send it (docs/operations/security.md).
//!
//! Invariants:
//! * No other module reads a caller's entries in `/proc`, or its memory.
//! * Every question can get the answer [`Unknown`], which is counted. The asker decides what is safe then.
//!
//! Add a question only where data or access is at risk. One about a system call or a stack may block while the caller
//! is in `exec`.

mod compat;
mod credentials;
#[cfg(test)]
mod fake;
mod processes;
mod sight;
mod source;
mod stack;
mod status;

pub use compat::WriteCall;
pub use credentials::{Capability, Credentials};
#[cfg(test)]
pub use fake::Fake;
pub use processes::WorkingDirectory;
pub use stack::SystemCall;
pub use status::Pending;

use crate::device::Caller;
use holdfast_telemetry::metrics::{Counter, Family, Registry};
use holdfast_types::InodeId;
use rustix::fs::Dev;
use sight::Sight;
use source::{Proc, Source, Thread};
use status::RingWorkers;
use std::collections::BTreeSet;
use std::sync::{LazyLock, OnceLock};
use strum::VariantNames;

/// The kernel does not show the answer to this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unknown;

/// What the mount wants to know, as the metric's label names it.
#[derive(Clone, Copy, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Question {
    Credentials,
    Signals,
    State,
    Process,
    Write,
    Stack,
    AllProcesses,
}

/// Answers questions about the threads that send requests. Thread 0 is one outside the mount's PID namespace.
pub struct Callers {
    source: Box<dyn Source>,
    is_of_own_namespace: bool,
    sight: OnceLock<Sight>,
    ring_workers: RingWorkers,
    unknown: Family<[(&'static str, &'static str); 1], Counter>,
}

impl Callers {
    /// Those of this host. What the kernel shows depends on the process, not on the mount.
    pub fn host() -> &'static Self {
        static HOST: LazyLock<Callers> = LazyLock::new(|| Callers::new(Proc));
        &HOST
    }

    pub fn new(source: impl Source + 'static) -> Self {
        let is_of_own_namespace = sight::is_of_own_namespace(&source);
        Self {
            source: Box::new(source),
            is_of_own_namespace,
            sight: OnceLock::new(),
            ring_workers: RingWorkers::default(),
            unknown: Family::default(),
        }
    }

    /// Exports the counts of unknown answers.
    pub fn register(&self, registry: &mut Registry) {
        for question in Question::VARIANTS {
            drop(self.unknown.get_or_create(&[("question", *question)]));
        }
        let help = "Questions about a calling process that the kernel did not let the mount answer";
        registry.register("holdfast_client_caller_unknown", help, self.unknown.clone());
    }

    /// Tests what this kernel allows, and logs what is weaker for it. Blocks.
    pub fn probe(&self) {
        for weakness in self.sight().weaknesses() {
            // An ordinary user can do nothing about it.
            if rustix::process::geteuid().is_root() {
                tracing::warn!("the mount {weakness}");
            } else {
                tracing::info!("the mount {weakness}");
            }
        }
        if !holdfast_mounts::sees_all_processes() {
            tracing::info!(
                "the mount cannot see callers outside its PID namespace: it does not know their groups and signals"
            );
        }
    }

    fn sight(&self) -> Sight {
        *self.sight.get_or_init(|| Sight::probe(&*self.source))
    }

    /// Whether the mount can read the stacks of the callers in its PID namespace.
    pub fn shows_stacks(&self) -> bool {
        self.sight() == Sight::Stacks
    }

    fn thread(&self, id: u32) -> Option<Thread<'_>> {
        (id != 0 && self.is_of_own_namespace).then_some(Thread { source: &*self.source, id })
    }

    fn counted<T>(&self, question: Question, answer: Option<T>) -> Result<T, Unknown> {
        answer.ok_or_else(|| {
            self.unknown.get_or_create(&[("question", question.into())]).inc();
            Unknown
        })
    }

    fn ask<'a, T>(
        &'a self,
        question: Question,
        thread: u32,
        read: impl FnOnce(Thread<'a>) -> Option<T>,
    ) -> Result<T, Unknown> {
        self.counted(question, self.thread(thread).and_then(read))
    }

    /// Whether a question about this thread is not worth asking. It then counts as unknown. Never blocks.
    pub fn is_hidden(&self, question: Question, thread: u32) -> bool {
        self.ask(question, thread, Some).is_err()
    }

    // ---- who it is ----

    /// A waiting caller's credentials. If they are unknown, those that its request shows.
    pub fn credentials(&self, caller: Caller) -> Credentials<'_> {
        let found = self.ask(Question::Credentials, caller.pid, |thread| Credentials::of(thread, caller));
        found.unwrap_or_else(|Unknown| Credentials::of_request(caller)).with_mounts_of(self.thread(caller.pid))
    }

    /// Whether a thread belongs to a child of this process.
    pub fn is_our_child(&self, thread: u32) -> Result<bool, Unknown> {
        self.ask(Question::Process, thread, |thread| {
            Some(status::parent(&thread.read("status")?)? == std::process::id())
        })
    }

    /// The process of a thread that is alive. Never blocks.
    pub fn process(&self, thread: u32) -> Result<u32, Unknown> {
        self.ask(Question::Process, thread, |thread| {
            holdfast_mounts::proc_field(&thread.read("status")?, "Tgid:")?.parse().ok()
        })
    }

    /// Whether `other` is alive, and in another process than `thread`.
    pub fn is_of_other_process(&self, thread: u32, other: u32) -> Result<bool, Unknown> {
        let is_in = |process: u32| self.source.target(&format!("{process}/task/{other}")).is_some();
        // In this order, a thread that ends meanwhile is not taken for another process.
        self.ask(Question::Process, thread, |_| Some(thread != other && !is_in(thread) && is_in(other)))
    }

    /// Whether a thread that waits for a reply is one by which io_uring serves a program.
    pub fn is_ring_worker(&self, thread: u32) -> Result<bool, Unknown> {
        self.ask(Question::Process, thread, |thread| self.ring_workers.has(thread))
    }

    /// Whether the program is `umount(8)`. Nothing but its name tells its `statfs` from that of `df`.
    pub fn is_umount(&self, thread: u32) -> Result<bool, Unknown> {
        self.ask(Question::Process, thread, |thread| Some(thread.read("comm")? == "umount\n"))
    }

    // ---- its state ----

    /// Whether a thread has exited, is stopped or sleeps interruptibly.
    pub fn sleeps(&self, thread: u32) -> Result<bool, Unknown> {
        self.ask(Question::State, thread, status::state).map(|state| !matches!(state, 'R' | 'D'))
    }

    /// The signals that wait for a thread. Never blocks.
    pub fn pending_signals(&self, thread: u32) -> Result<Pending, Unknown> {
        self.ask(Question::Signals, thread, status::pending)
    }

    /// Whether a thread is exiting because of a signal.
    pub fn was_killed(&self, thread: u32) -> Result<bool, Unknown> {
        self.ask(Question::Signals, thread, status::was_killed)
    }

    // ---- its write, below feature level 6 ----

    /// The call in which a thread writes to `inode`.
    pub fn write_call(&self, thread: u32, inode: InodeId) -> Result<WriteCall<'_>, Unknown> {
        self.ask(Question::Write, thread, |thread| WriteCall::of(thread, inode))
    }

    /// How many write calls a thread has finished, which tells one call from the next.
    pub fn writes_finished(&self, thread: u32) -> Result<u64, Unknown> {
        self.ask(Question::State, thread, compat::writes_finished)
    }

    // ---- its kernel stack ----

    /// Whether a thread that waits for a directory's attributes is outside a path walk. It then uses no cached name
    /// without asking again, and may hold the directory's lock.
    pub fn is_past_path_walk(&self, thread: u32) -> Result<bool, Unknown> {
        self.ask(Question::Stack, thread, |thread| {
            self.shows_stacks().then_some(thread).and_then(stack::is_past_path_walk)
        })
    }

    /// Whether a thread that waits for a reply is in this system call. Blocks.
    pub fn is_in(&self, thread: u32, call: SystemCall) -> Result<bool, Unknown> {
        self.ask(Question::Stack, thread, |thread| {
            self.shows_stacks().then_some(thread).and_then(|thread| stack::is_in(thread, call))
        })
    }

    // ---- all visible processes ----

    /// The working directories that are on this device.
    pub fn working_directories(&self, device: Dev) -> Result<BTreeSet<WorkingDirectory>, Unknown> {
        self.counted(Question::AllProcesses, processes::working_directories(&*self.source, device))
    }

    /// The other processes that have a file open or mapped on the device `MAJOR:MINOR`.
    pub fn users_of(&self, device: &str) -> Result<Vec<u32>, Unknown> {
        let source = self.is_of_own_namespace.then_some(&*self.source);
        self.counted(Question::AllProcesses, source.and_then(|source| processes::users(source, device)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THREAD: u32 = 7;

    fn in_kernel(state: char, functions: &[&str]) -> Fake {
        let stack = functions.iter().map(|name| format!("[<0>] {name}+0x1/0x2\n")).collect::<Vec<_>>().concat();
        Fake::permissive()
            .with_thread(THREAD, "stat", &format!("7 (a) S (b) {state} 1"))
            .with_thread(THREAD, "stack", &stack)
    }

    #[test]
    fn the_probe_finds_what_the_kernel_refuses() {
        let kernel = || in_kernel('S', &["vfs_mkdir"]);
        for (kernel, sight, weaknesses) in [
            (kernel(), Sight::Stacks, 0),
            (kernel().with("kallsyms", "renamed"), Sight::SystemCalls, 1),
            (kernel().under_yama(), Sight::Status, 2),
            (kernel().with("self/status", "PPid:\t2\nCapEff:\t0\n"), Sight::Status, 2),
            (kernel().with("self", "0"), Sight::Nothing, 3),
        ] {
            let callers = Callers::new(kernel);
            assert_eq!((callers.sight(), sight.weaknesses().count()), (sight, weaknesses));
            assert_eq!(callers.is_past_path_walk(THREAD).is_ok(), sight == Sight::Stacks);
            assert_eq!(callers.sleeps(THREAD).is_ok(), sight != Sight::Nothing);
        }
    }

    #[test]
    fn each_unknown_answer_is_counted_by_its_question() {
        let (callers, mut registry) = (Callers::new(in_kernel('S', &[]).under_yama()), Registry::default());
        callers.register(&mut registry);
        assert!(callers.write_call(THREAD, InodeId(5)).is_err() && callers.is_hidden(Question::Write, 0));
        assert_eq!((callers.is_past_path_walk(THREAD), callers.sleeps(THREAD)), (Err(Unknown), Ok(true)));
        let text = holdfast_telemetry::metrics::text(&registry);
        for (question, count) in [("write", 2), ("stack", 1), ("state", 0)] {
            assert!(text.contains(&format!("caller_unknown_total{{question=\"{question}\"}} {count}\n")), "{text}");
        }
    }

    #[test]
    fn only_a_thread_that_sleeps_outside_a_walk_is_past_it() {
        let past = |state, functions| Callers::new(in_kernel(state, functions)).is_past_path_walk(THREAD) == Ok(true);
        assert!(past('S', &["fuse_permission", "vfs_mkdir"]));
        assert!(!past('S', &["fuse_permission", "link_path_walk.part.0", "path_openat"]));
        assert!(!past('S', &["fuse_permission", "lookup_one_common"]));
        assert!(!past('R', &["fuse_permission"]) && !past('S', &[]));
    }

    #[test]
    fn a_stack_shows_a_link_but_no_call_of_a_similar_name() {
        let is_link =
            |function| Callers::new(in_kernel('S', &["fuse_permission", function])).is_in(THREAD, SystemCall::Link);
        assert_eq!(["may_linkat", "do_unlinkat", "do_symlinkat"].map(is_link), [Ok(true), Ok(false), Ok(false)]);
    }

    #[test]
    fn only_a_thread_that_does_not_run_counts_as_asleep() {
        let this = crate::device::kernel::this_thread;
        assert_eq!(Callers::host().sleeps(this()), Ok(false));
        let ended = std::thread::spawn(this).join().expect("ends");
        while Callers::host().sleeps(ended) != Ok(true) {
            std::thread::yield_now();
        }
    }
}
