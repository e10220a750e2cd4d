//! A model of two hosts that take turns at one file of two pages. It calls [`Gate`] for each decision of a hand-over.
//!
//! Each host runs up to two threads on a [`Kernel`]. The client and the leader are reduced to their rules: requests are
//! served only in a turn, a contested turn has a minimum length, and pages with unfinished stores are guarded. No host dies.
//!
//! * Safety, with any timing: no change is lost, no turn ends between the two pieces of a write that succeeds, a host has
//!   pages only in its turn, and it reads no page that the other has stored into and not unlocked.
//! * Progress: all programs end. Most need no timeout for that.
//!
//! Two races are left out. The mount gets a WRITE before a later READ of the same page. And no thread stores into a page
//! between its being filled by an abandoned write and that write's failure: such a page would stay dirty beyond the turn.

mod kernel;
mod workloads;

use super::gate::{AtBarrier, BarrierWait, Gate, Step, without};
use crate::errand::Progress;
use holdfast_checker::{Label, Protocol, changed};
use kernel::{ALL_PAGES, Call, Changes, Kernel, Op, PAGES, Page, Pages, Request};
use std::ops::Range;

/// With [`Timing::Prompt`], a run is in a livelock after so many attempts at a hand-over in which no operation has ended.
const FRUITLESS_MAX: u8 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    HoldReads,
    DropAll,
    AwaitCalls,
    ServeOnlyWhileBlocked,
    DropFilled,
    NoUseAfterHandOver,
    Guards,
    FailAbandonedCall,
    AbandonOnlyWhileBlocked,
    AbandonOnlyBetweenPieces,
    ReadsFollowWrites,
    LeaveOutHeldReads,
    ReplaceBlockedDrop,
    ServeTruncations,
    MinimumLength,
    ServeBlockingCall,
    StartAgain,
    LeaveOutAwaitedPages,
    WriteBackBeforeUnlock,
    UnlockLeavesOutAwaitedPages,
    Abandon,
    Doubt,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Timing {
    /// At any moment, a timeout may fire, a turn may end, and a stray drop may take a page.
    Any,
    /// A host's threads are faster than its messages and timers, and a timeout fires only if nothing else can happen.
    Prompt,
    /// The same without timeouts.
    Patient,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Turn {
    #[default]
    None,
    Held {
        is_contested: bool,
    },
    /// The kernel has given the file up, and the release has yet to leave.
    HandedOver,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Barrier {
    Started,
    /// It sleeps on the inode's lock.
    Queued,
    /// It has had the lock, and its thread has yet to say so.
    Passed,
}

/// What a hand-over waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Errand {
    /// A thread for its next attempt.
    Attempt,
    /// A drop of the `wanted` pages, which began while reads had `locked` some.
    Drop {
        wanted: Pages,
        locked: Pages,
        rest: Pages,
    },
    Barrier(Barrier),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Host {
    kernel: Kernel,
    turn: Turn,
    /// A call has had to wait before the last turn was released.
    is_contested: bool,
    hand_over: Option<(Gate<(), ()>, Errand)>,
    /// The pages that drops have yet to reach for which nothing waits any more.
    stray: Pages,
    /// The pages that an unlock has yet to drop.
    unlock: Option<Pages>,
    /// The present write has lost its file.
    is_abandoned: bool,
    /// The pages that were written back since the last unlock.
    written_back: Pages,
    guarded: Pages,
    /// The pages that were stored into since the last unlock. Only the check of safety knows them.
    unfinished: Pages,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    hosts: [Host; 2],
    storage: [Changes; PAGES],
    /// The changes that each page must show.
    required: [Changes; PAGES],
    /// The host that had the last turn, and so is last in the leader's queue.
    last: usize,
    fruitless: u8,
    /// A write has succeeded across two turns, or a page with unfinished stores has moved.
    has_failed: bool,
}

type Steps = Vec<(Label, State)>;

fn ranges(pages: Pages) -> Vec<Range<u64>> {
    (0..PAGES as u64).filter(|page| pages & (1 << page) != 0).map(|page| page..page + 1).collect()
}

fn pages(ranges: &[Range<u64>]) -> Pages {
    ranges.iter().flat_map(Clone::clone).fold(0, |pages, page| pages | (1 << page))
}

impl Host {
    fn gate(&mut self) -> Option<&mut Gate<(), ()>> {
        self.hand_over.as_mut().map(|(gate, _)| gate)
    }

    fn set_errand(&mut self, errand: Errand) {
        let (_, present) = self.hand_over.as_mut().expect("a hand-over");
        if let Errand::Drop { rest, .. } = std::mem::replace(present, errand) {
            self.stray |= rest;
        }
    }

    fn is_serving(&self) -> bool {
        self.kernel.write().is_some_and(|write| write.request == Some(Request::Admitted))
    }

    fn truncates(&self) -> bool {
        matches!(self.kernel.call, Some(Call::Truncation { .. }))
    }

    /// Whether the client has a request that needs a turn.
    fn wants_turn(&self) -> bool {
        let waits = |page: &Page| matches!(page, Page::Reading(Request::Admitted) | Page::Laundering(_));
        self.is_serving() || self.kernel.pages.iter().any(waits)
    }

    /// Whether a piece that covers this page is in the cache, and not yet written.
    fn replaces(&self, page: usize) -> bool {
        self.kernel.write().is_some_and(|write| write.covers_pages && write.page == page && write.request.is_some())
    }

    fn serve_write(&mut self) {
        let write = self.kernel.write_mut().expect("a piece has a call");
        write.request = Some(Request::Admitted);
        let filled = write.page as u64..write.page as u64 + u64::from(write.covers_pages);
        if let Some(gate) = self.gate() {
            gate.writes.clear();
            gate.note_filled(filled);
        }
    }

    /// Passes the held requests on.
    fn reopen(&mut self) {
        let gate = self.gate().expect("a hand-over");
        gate.begin_reopening();
        let (reads, has_write) = (std::mem::take(&mut gate.reads), !gate.writes.is_empty());
        if has_write {
            self.serve_write();
        }
        for (read, ()) in reads {
            self.kernel.pages[read.start as usize] = Page::Reading(Request::Admitted);
        }
        self.gate().expect("a hand-over").open();
        self.set_errand(Errand::Attempt);
    }

    /// The release of the inode's lock wakes the barrier.
    fn on_kernel_changed(&mut self) {
        if self.kernel.call.is_none() {
            self.is_abandoned = false;
            if let Some((_, Errand::Barrier(barrier @ Barrier::Queued))) = &mut self.hand_over {
                *barrier = Barrier::Started;
            }
        }
    }

    fn finish_stores(&mut self) {
        (self.written_back, self.guarded, self.unfinished) = (0, 0, 0);
    }
}

/// The programs of each host's threads.
type Programs = [&'static [&'static [Op]]; 2];

/// The protocol, perhaps without one of its rules.
struct Turns {
    programs: Programs,
    timing: Timing,
    lacks: Option<Rule>,
}

impl Turns {
    fn has(&self, rule: Rule) -> bool {
        self.lacks != Some(rule)
    }

    // ---- programs ----

    fn run_threads(&self, state: &State, me: usize, steps: &mut Steps) {
        let host = &state.hosts[me];
        for thread in 0..self.programs[me].len() {
            let Some(op) = host.kernel.op(self.programs[me], thread) else { continue };
            if op == Op::Unlock {
                steps.extend(self.unlock(state, me, thread).map(|next| (("unlocks", me), next)));
            } else if let Some(kernel) = host.kernel.run(me, thread, op) {
                let next = changed(state, |next| {
                    if let Op::Store(page) = op
                        && kernel.ops_done() > host.kernel.ops_done()
                    {
                        next.required[page] |= host.kernel.change(me, thread);
                        next.hosts[me].unfinished |= 1 << page;
                    }
                    next.hosts[me].kernel = kernel;
                });
                steps.push(((["runs thread 0", "runs thread 1"][thread], me), next));
            }
        }
        // Several drops may be stray, so their pages go in any order.
        let stray = if self.timing == Timing::Any { ALL_PAGES } else { host.stray };
        for page in (0..PAGES).map(|page| 1 << page).filter(|page| stray & page != 0) {
            let is_futile = |kernel: &Kernel| self.timing == Timing::Any && *kernel == host.kernel;
            if let Some((kernel, rest)) = host.kernel.drop_next(page).filter(|(kernel, _)| !is_futile(kernel)) {
                let stray = (stray & !page) | rest;
                let next = changed(state, |next| (next.hosts[me].kernel, next.hosts[me].stray) = (kernel, stray));
                steps.push((("goes on with a stray drop", me), next));
            }
        }
    }

    fn unlock(&self, state: &State, me: usize, thread: usize) -> Option<State> {
        let mut next = state.clone();
        let host = &mut next.hosts[me];
        let rest = host.unlock.unwrap_or(if self.has(Rule::WriteBackBeforeUnlock) { ALL_PAGES } else { 0 });
        let awaited = host.kernel.awaited() & rest;
        if rest == 0 {
            host.unlock = None;
            host.finish_stores();
            host.kernel.finish_op(thread);
        } else if awaited != 0 && self.has(Rule::UnlockLeavesOutAwaitedPages) {
            host.stray |= rest;
            host.unlock = Some(rest & !awaited);
        } else {
            let (kernel, rest) = host.kernel.drop_next(rest)?;
            (host.kernel, host.unlock) = (kernel, Some(rest));
        }
        Some(next)
    }

    // ---- requests ----

    fn admit_requests(&self, state: &State, me: usize, steps: &mut Steps) {
        let host = &state.hosts[me];
        let piece = host.kernel.write().filter(|write| write.request == Some(Request::Sent));
        for (page, content) in host.kernel.pages.iter().enumerate() {
            let is_free = state.hosts[1 - me].guarded & (1 << page) == 0;
            let arrives = match content {
                Page::Reading(Request::Sent) => piece.is_none_or(|write| write.page != page),
                Page::Reading(Request::SetAside) => is_free,
                _ => false,
            };
            if arrives {
                steps.push((("gets a READ", me), changed(state, |next| self.admit_read(&mut next.hosts[me], page))));
            }
        }
        if piece.is_some() {
            steps.push((("gets a WRITE", me), changed(state, |next| self.admit_write(&mut next.hosts[me]))));
        }
    }

    fn admit_read(&self, host: &mut Host, page: usize) {
        let mut request = Request::Admitted;
        if let Some(gate) = host.gate().filter(|gate| gate.holds_reads() && self.has(Rule::HoldReads)) {
            gate.reads.push((page as u64..page as u64 + 1, ()));
            gate.reads.sort_by_key(|(read, ())| read.start);
            request = Request::Held;
        }
        host.kernel.pages[page] = Page::Reading(request);
    }

    fn admit_write(&self, host: &mut Host) {
        if host.is_abandoned && self.has(Rule::FailAbandonedCall) {
            host.kernel.answer_piece(false);
        } else if let Some(gate) = host.gate().filter(|gate| gate.holds_writes()) {
            gate.writes.push(());
            host.kernel.write_mut().expect("a piece has a call").request = Some(Request::Held);
        } else {
            host.serve_write();
        }
    }

    fn serve_requests(&self, state: &State, me: usize, steps: &mut Steps) {
        let (host, other) = (&state.hosts[me], &state.hosts[1 - me]);
        if let Some(Call::Truncation { thread }) = host.kernel.call
            && other.turn == Turn::None
            && (host.hand_over.is_none() || self.has(Rule::ServeTruncations))
        {
            let call = Some(Call::Invalidation { thread, rest: ALL_PAGES });
            steps.push((("answers a SETATTR", me), changed(state, |next| next.hosts[me].kernel.call = call)));
        }
        if host.turn == Turn::None || (host.turn == Turn::HandedOver && self.has(Rule::NoUseAfterHandOver)) {
            return;
        }
        let piece = host.kernel.write().filter(|write| write.request.is_some());
        for page in 0..PAGES {
            let follows = piece.is_some_and(|write| write.page == page) && self.has(Rule::ReadsFollowWrites);
            match host.kernel.pages[page] {
                Page::Reading(Request::Admitted) if !follows => {
                    steps.push((("answers a READ", me), changed(state, |next| self.serve_read(next, me, page))));
                }
                Page::Laundering(changes) if host.kernel.sends_write_backs() => {
                    let next = changed(state, |next| {
                        next.storage[page] = changes;
                        next.hosts[me].kernel.pages[page] = Page::Absent;
                        next.hosts[me].written_back |= 1 << page;
                    });
                    steps.push((("answers a write-back", me), next));
                }
                _ => {}
            }
        }
        if let Some(write) = piece.filter(|_| host.is_serving()) {
            let next = changed(state, |next| {
                for changes in [&mut next.storage[write.page], &mut next.required[write.page]] {
                    *changes = if write.covers_pages { write.change } else { *changes | write.change };
                }
                next.has_failed |= write.is_interrupted;
                next.hosts[me].kernel.answer_piece(true);
            });
            steps.push((("answers a WRITE", me), next));
        }
    }

    fn serve_read(&self, state: &mut State, me: usize, page: usize) {
        let other = &state.hosts[1 - me];
        let is_guarded = other.guarded & (1 << page) != 0 && self.has(Rule::Guards);
        // A store into a page that a waiting write has filled comes after that write, and so after this read.
        state.has_failed |= !is_guarded && other.unfinished & (1 << page) != 0 && !other.replaces(page);
        state.hosts[me].kernel.pages[page] =
            if is_guarded { Page::Reading(Request::SetAside) } else { Page::Clean(state.storage[page]) };
    }

    // ---- hand-overs ----

    fn locked_pages(&self, host: &Host) -> Pages {
        let (gate, _) = host.hand_over.as_ref().expect("a hand-over");
        let awaited = if self.has(Rule::LeaveOutAwaitedPages) { host.kernel.awaited() } else { 0 };
        if self.has(Rule::LeaveOutHeldReads) { pages(&gate.locked_pages(ranges(awaited))) } else { awaited }
    }

    fn start_drop(&self, host: &mut Host, wanted: Pages) {
        let locked = self.locked_pages(host);
        let rest = pages(&without(&ranges(wanted), &ranges(locked)));
        host.set_errand(Errand::Drop { wanted, locked, rest });
        if rest == 0 {
            self.begin_step(host);
        }
    }

    fn begin_step(&self, host: &mut Host) {
        let gate = host.gate().expect("a hand-over");
        match gate.next_step() {
            Some(Step::DropAll) if self.has(Rule::DropAll) => self.start_drop(host, ALL_PAGES),
            Some(Step::AwaitCalls) if self.has(Rule::AwaitCalls) => host.set_errand(Errand::Barrier(Barrier::Started)),
            Some(Step::DropFilled(filled)) if self.has(Rule::DropFilled) => self.start_drop(host, pages(&filled)),
            Some(_) => self.begin_step(host),
            None => {
                host.reopen();
                (host.hand_over, host.turn, host.guarded) = (None, Turn::HandedOver, host.written_back);
            }
        }
    }

    fn run_errand(&self, host: &Host) -> Vec<(&'static str, Host)> {
        let mut steps = Vec::new();
        match host.hand_over {
            Some((_, Errand::Drop { wanted, locked, rest })) => {
                if let Some((kernel, rest)) = host.kernel.drop_next(rest) {
                    let next = changed(host, |next| {
                        next.kernel = kernel;
                        next.hand_over.as_mut().expect("a hand-over").1 = Errand::Drop { wanted, locked, rest };
                        if rest == 0 {
                            self.begin_step(next);
                        }
                    });
                    steps.push(("drops a page", next));
                }
                if self.locked_pages(host) != locked && self.has(Rule::ReplaceBlockedDrop) {
                    steps.push(("replaces its drop", changed(host, |next| self.start_drop(next, wanted))));
                }
            }
            Some((_, Errand::Barrier(barrier))) => {
                if barrier == Barrier::Started {
                    let barrier = if host.kernel.call.is_some() { Barrier::Queued } else { Barrier::Passed };
                    steps.push(("runs its barrier", changed(host, |next| next.set_errand(Errand::Barrier(barrier)))));
                }
                let looks = [false, true].into_iter().filter(|is_done| !is_done || barrier == Barrier::Passed);
                let looked = looks.filter_map(|is_done| self.look_at_barrier(host, is_done, false, false));
                steps.extend(looked.map(|next| ("looks at its barrier", next)));
            }
            Some((_, Errand::Attempt)) | None => {}
        }
        steps
    }

    fn look_at_barrier(&self, host: &Host, is_done: bool, may_await_guard: bool, is_late: bool) -> Option<Host> {
        let Some((gate, Errand::Barrier(barrier))) = &host.hand_over else { return None };
        let is_queued = *barrier == Barrier::Queued;
        let rule = if gate.writes.is_empty() { Rule::AbandonOnlyWhileBlocked } else { Rule::ServeOnlyWhileBlocked };
        let barrier = match (is_done, is_queued || !self.has(rule)) {
            (true, _) => Progress::Done,
            (false, true) => Progress::Blocked,
            (false, false) => Progress::Running,
        };
        let is_serving = host.is_serving() && self.has(Rule::AbandonOnlyBetweenPieces);
        match gate.at_barrier(BarrierWait {
            barrier,
            is_serving,
            may_await_guard,
            may_await_other_turn: false,
            is_late,
        }) {
            AtBarrier::Passed => Some(changed(host, |next| self.begin_step(next))),
            AtBarrier::ServeWrites => self.has(Rule::ServeBlockingCall).then(|| changed(host, Host::serve_write)),
            AtBarrier::Abandon => Some(changed(host, |next| {
                next.is_abandoned = is_queued && host.kernel.write().is_some_and(|write| write.page == 1);
                self.begin_step(next);
            })),
            AtBarrier::StartAgain => Some(changed(host, Host::reopen)),
            AtBarrier::Poll | AtBarrier::Wait => None,
        }
    }

    fn time_out(&self, state: &State, me: usize, steps: &mut Steps) {
        let host = &state.hosts[me];
        let mut add = |label, host| steps.push(((label, me), changed(state, |next| next.hosts[me] = host)));
        let awaits_guard = host.kernel.awaited() != 0;
        // The patience doubles, so it outlasts the other timeouts in the end.
        let is_late = self.has(Rule::StartAgain) && (self.timing == Timing::Any || !awaits_guard);
        if let Some((gate, Errand::Drop { .. })) = &host.hand_over
            && gate.is_stuck(is_late)
        {
            add("gives up its drop", changed(host, Host::reopen));
        }
        for (may_await_guard, is_late) in [(awaits_guard && self.has(Rule::Abandon), false), (false, is_late)] {
            if let Some(next) = self.look_at_barrier(host, false, may_await_guard, is_late) {
                add("times out at its barrier", next);
            }
        }
        if awaits_guard && host.written_back != 0 && self.has(Rule::Doubt) {
            add("gives up its own guard", changed(host, Host::finish_stores));
        }
    }

    // ---- turns ----

    /// `is_idle`: the host's threads have had their time.
    fn pass_turn(&self, state: &State, me: usize, is_idle: bool, steps: &mut Steps) {
        let (host, other) = (&state.hosts[me], &state.hosts[1 - me]);
        let (is_any, mut next) = (self.timing == Timing::Any, state.clone());
        let mine = &mut next.hosts[me];
        let label = match (host.turn, &host.hand_over) {
            (Turn::None, _) => {
                let is_next = !other.truncates() && (state.last != me || !other.wants_turn());
                if !host.wants_turn() || other.turn != Turn::None || !(is_next || is_any) {
                    return;
                }
                mine.turn = Turn::Held { is_contested: std::mem::take(&mut mine.is_contested) };
                "gets a turn"
            }
            (Turn::Held { is_contested }, None) => {
                let is_protected = is_contested && !is_idle && self.has(Rule::MinimumLength);
                if !(is_any || other.truncates() || (other.wants_turn() && !is_protected)) {
                    return;
                }
                mine.turn = Turn::Held { is_contested: false };
                mine.hand_over = Some((Gate::new(0), Errand::Attempt));
                self.begin_step(mine);
                next.fruitless += u8::from(!is_any);
                "begins a hand-over"
            }
            (_, Some((_, Errand::Attempt))) if is_any || is_idle => {
                self.begin_step(mine);
                next.fruitless += u8::from(!is_any);
                "starts again"
            }
            (Turn::HandedOver, _) if is_any || is_idle => {
                (mine.turn, mine.is_contested) = (Turn::None, !is_any && host.wants_turn());
                if let Some(write) = mine.kernel.write_mut() {
                    write.is_interrupted |= write.page == 1;
                }
                next.last = if is_any { 0 } else { me };
                "releases its turn"
            }
            _ => return,
        };
        steps.push(((label, me), next));
    }
}

impl Protocol for Turns {
    type State = State;

    fn starts(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn steps(&self, state: &State) -> Steps {
        let mut steps = Vec::new();
        if state.fruitless == FRUITLESS_MAX {
            return steps;
        }
        for me in 0..2 {
            let before = steps.len();
            self.run_threads(state, me, &mut steps);
            self.admit_requests(state, me, &mut steps);
            self.serve_requests(state, me, &mut steps);
            self.pass_turn(state, me, steps.len() == before, &mut steps);
            for (label, host) in self.run_errand(&state.hosts[me]) {
                steps.push(((label, me), changed(state, |next| next.hosts[me] = host)));
            }
        }
        if self.timing == Timing::Any || (self.timing == Timing::Prompt && steps.is_empty()) {
            (0..2).for_each(|me| self.time_out(state, me, &mut steps));
        }
        for ((_, me), next) in &mut steps {
            next.hosts[*me].on_kernel_changed();
            if self.timing == Timing::Any {
                next.hosts[*me].stray = 0;
            }
            if next.hosts[*me].kernel.ops_done() > state.hosts[*me].kernel.ops_done() {
                next.fruitless = 0;
            }
        }
        steps
    }

    fn faults(&self, _: &State) -> Steps {
        Vec::new()
    }

    fn is_safe(&self, state: &State) -> bool {
        let is_right = |page: usize| {
            let shows_all = |changes: Changes| changes & state.required[page] == state.required[page];
            // A waiting write has filled its page without a turn, and is about to replace all that the page must show.
            let is_replaced = state.hosts.iter().any(|host| host.replaces(page));
            let is_right_on = |host: &Host| {
                host.kernel.pages[page].content().is_none_or(|changes| {
                    (host.turn != Turn::None || host.replaces(page)) && (shows_all(changes) || is_replaced)
                })
            };
            let is_dirty = |host: &Host| matches!(host.kernel.pages[page], Page::Dirty(_) | Page::Laundering(_));
            state.hosts.iter().all(is_right_on)
                && (shows_all(state.storage[page]) || is_replaced || state.hosts.iter().any(is_dirty))
        };
        !state.has_failed && (0..PAGES).all(is_right)
    }

    fn is_finished(&self, state: &State) -> bool {
        let ops = |me: usize| self.programs[me].iter().map(|program| program.len()).sum::<usize>();
        (0..2).all(|me| state.hosts[me].kernel.ops_done() == ops(me))
    }
}
