//! Decides whether a tree is one that a mount's crash or pause may leave (P2).
//!
//! A call *precedes* another if it returned before that one began, in any thread. A *change* is one of names or
//! attributes, which includes a truncation.
//!
//! * If a change shows, so do all changes and the contents of all closes that precede it.
//! * A closed file is as it was after one of its steps, with the content of a close. If that content shows, so do the
//!   file's changes before that close, and all changes and closes that precede its last write.
//! * An open file may have any part of its writes. If a write shows, so do the file's earlier changes, and all changes
//!   and closes that precede the first write since the file was opened or synced.
//! * A file has the time of the last step that shows and gives it one. After a recent write or truncation, the time may
//!   be later, because a recovery sets it.
//! * An `fsync` makes its file and the changes that precede it show.
//!
//! A file's state may fit several of its steps: an absent file may be not yet created, or removed. So the search begins
//! with each file's earliest fit, and moves on only where something that shows demands it.

use super::content::Content;
use super::history::{History, Kind, Object, State, Step};
use super::scan::{Found, Tree};
use crate::jobs::round::{Round, Stage};
use holdfast_types::Timestamp;
use holdfast_wire::namespace::FileKind;
use std::collections::BTreeMap;
use std::fmt::Write;

/// How far a mount lets its clock differ from the leader's.
const CLOCKS_DIFFER_NANOS: i128 = 250_000_000;
const CONTENT_AHEAD: &str = "a file's content is ahead of its attributes";
const TIME_LOST: &str = "a time that a program has set is lost";

/// What the mount may have lost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    None,
    /// Its last unsynced calls.
    Tail,
    /// Also contents that precede a change which shows, because it has failed again while it recovered. A new worker and
    /// a resumed mount commit their changes first. A file that is sparse or larger than 1 MiB may then be empty.
    Contents,
}

/// Returns the number of files that lack some of their steps, or an example of each kind of fault. Calls that have
/// returned after the number `since` count as in flight.
pub(super) fn judge(history: &History, tree: &Tree, since: u64, loss: Loss, round: &Round) -> Result<usize, String> {
    let is_over = round.stage.get() == Stage::Auditing;
    let clocks_differ = CLOCKS_DIFFER_NANOS + round.clock_set_back.get();
    let (objects, mut faults) = (history.objects.borrow(), Faults::default());
    let syncs = history.syncs.borrow();
    let synced = syncs.iter().filter(|(_, returned)| *returned < since).map(|(began, _)| *began).max().unwrap_or(0);
    let mut unclaimed: BTreeMap<_, _> = tree.iter().collect();
    let mut files = Vec::new();
    for object in objects.iter() {
        let has_first_name = |found: &Found| found.state.look.names == object.steps[0].after.look.names;
        let by_name = || tree.iter().find(|(_, found)| has_first_name(found)).map(|(inode, _)| *inode);
        let found = object.inode.or_else(by_name).and_then(|inode| unclaimed.remove(&inode));
        let file = File { object, found, since, settled: history.settled.get(), loss, is_over, clocks_differ };
        files.push((file, file.fits(&mut faults)));
    }
    for (inode, found) in unclaimed {
        faults.add("a file was never created", || format!("{inode}: {found:?}"));
    }
    let floor = Demand { before: if loss == Loss::None { since } else { synced }, by: None };
    let mut demands = Demands { changes: floor, closes: floor };
    for step in objects.iter().flat_map(|object| &object.steps) {
        if step.kind == Kind::Fsync && step.precedes(since) {
            demands.changes.raise(step);
        }
    }
    settle(&mut files, demands, &mut faults);
    check_replacements(&files, &mut faults);
    let is_behind = |(file, fits): &&(File<'_>, Vec<Fit>)| {
        fits.last().is_some_and(|fit| file.steps()[fit.changes.min(fit.writes)..].iter().any(is_lasting))
    };
    faults.or(files.iter().filter(is_behind).count())
}

fn is_lasting(step: &Step) -> bool {
    step.returned.is_some() && (step.kind.is_change() || step.kind == Kind::Write)
}

/// Drops each file's fits that lack a demanded step, until the earliest fits of all files agree.
fn settle<'a>(files: &mut [(File<'a>, Vec<Fit>)], mut demands: Demands<'a>, faults: &mut Faults) {
    loop {
        let before = (demands.changes.before, demands.closes.before);
        for (file, fits) in files.iter_mut() {
            let lack = fits.last().and_then(|fit| file.lack(*fit, &demands));
            fits.retain(|fit| file.lack(*fit, &demands).is_none());
            if let Some(fit) = fits.first() {
                file.demand(*fit, &mut demands);
            } else if let Some((step, by)) = lack {
                let kind = match (by.map(|by| by.kind), step.kind) {
                    (_, Kind::SetTime) => TIME_LOST,
                    (None | Some(Kind::Fsync), _) => "a synced step is lost",
                    (Some(Kind::Write), Kind::Close) => "a write is ahead of a file that was closed before",
                    (Some(Kind::Write), _) => "a write is ahead of an earlier change",
                    (Some(_), Kind::Close) => "a change is ahead of a file that was closed before",
                    (Some(_), _) => "a change is ahead of an earlier one",
                };
                let by = by.map_or("a sync".into(), describe);
                faults.add(kind, || format!("{by} shows, but not {} of {file}", describe(step)));
            }
        }
        if before == (demands.changes.before, demands.closes.before) {
            return;
        }
    }
}

/// A rename over another file shows in both files or in neither.
fn check_replacements(files: &[(File<'_>, Vec<Fit>)], faults: &mut Faults) {
    let mut seen: BTreeMap<u64, (bool, bool)> = BTreeMap::new();
    for (file, fits) in files {
        let (Some(first), Some(last)) = (fits.first(), fits.last()) else { continue };
        for (at, step) in file.steps().iter().enumerate() {
            let (shows, may_show) = (at < first.changes, at < last.changes);
            if let Some((other_shows, other_may_show)) = seen.insert(step.began, (shows, may_show))
                && ((shows && !other_may_show) || (other_shows && !may_show))
            {
                faults.add("half of a rename shows", || format!("{} of {file}", describe(step)));
            }
        }
    }
}

/// The steps that returned before a number must show, because of a later step or a sync of the mount.
#[derive(Clone, Copy)]
struct Demand<'a> {
    before: u64,
    by: Option<&'a Step>,
}

impl<'a> Demand<'a> {
    fn raise(&mut self, by: &'a Step) {
        if by.began > self.before {
            *self = Self { before: by.began, by: Some(by) };
        }
    }
}

struct Demands<'a> {
    changes: Demand<'a>,
    closes: Demand<'a>,
}

/// A way to explain what was found of a file, in numbers of its first steps.
#[derive(Clone, Copy)]
struct Fit {
    /// The changes among these show, and no others.
    changes: usize,
    /// The writes among these show whole.
    writes: usize,
    /// No later write shows even in part.
    parts: usize,
}

/// An object, and what was found of it.
#[derive(Clone, Copy)]
struct File<'a> {
    object: &'a Object,
    found: Option<&'a Found>,
    since: u64,
    /// See [`History::settled`].
    settled: u64,
    loss: Loss,
    /// The mount has returned or is fenced.
    is_over: bool,
    /// The nanoseconds by which the time of a recovery may precede that of a write.
    clocks_differ: i128,
}

impl<'a> File<'a> {
    fn steps(&self) -> &'a [Step] {
        &self.object.steps
    }

    /// Whether its content has changed since its last close.
    fn is_open(&self) -> bool {
        let is_closed = |step: &&Step| step.kind == Kind::Close && step.precedes(self.since);
        self.steps().iter().rev().take_while(|step| !is_closed(step)).any(|step| step.kind.alters_content())
    }

    /// Whether the content after `count` steps is that of a close.
    fn is_whole(&self, count: usize) -> bool {
        let matters = |step: &&Step| step.kind.alters_content() || step.kind == Kind::Close;
        let (earlier, later) = self.steps().split_at(count);
        let nearest = [earlier.iter().rfind(matters), later.iter().find(matters)];
        let may_be_empty = |close: &Step| self.loss == Loss::Contents && !close.after.content.can_be_staged();
        let is_empty = self.steps()[count - 1].after.content.cells() == 0;
        nearest.into_iter().any(|step| step.is_some_and(|step| step.kind == Kind::Close))
            || (is_empty && later.iter().find(|step| step.kind == Kind::Close).is_some_and(may_be_empty))
            || self.object.kind != FileKind::File
    }

    /// The fits from the earliest to the latest. Reports why there is none.
    fn fits(&self, faults: &mut Faults) -> Vec<Fit> {
        let exact = |count| Fit { changes: count, writes: count, parts: count };
        let counts = |suits: &dyn Fn(&State) -> bool| -> Vec<usize> {
            (1..).zip(self.steps()).filter(|(_, step)| suits(&step.after)).map(|(count, _)| count).collect()
        };
        let Some(Found { state, mtime }) = self.found else {
            return [0].into_iter().chain(counts(&|after| after.look.names.is_empty())).map(exact).collect();
        };
        let looks = counts(&|after| after.look == state.look);
        let mut whole = counts(&|after| after.content == state.content);
        whole.retain(|count| self.is_whole(*count));
        // The numbers of steps whose writes may show whole, and in part.
        let contents: Vec<(usize, usize)> = match self.is_open() {
            true => self.mixture(&state.content).into_iter().collect(),
            false => whole.iter().map(|count| (*count, *count)).collect(),
        };
        let with_contents = |&changes| contents.iter().map(move |&(writes, parts)| Fit { changes, writes, parts });
        let fits: Vec<Fit> = looks.iter().flat_map(with_contents).filter(|fit| self.hangs_together(*fit)).collect();
        let kind = match contents[..] {
            _ if !fits.is_empty() => return self.in_own_order(self.fits_with_time(&fits, *mtime, faults), faults),
            _ if looks.is_empty() => "a file has names or attributes that it never had together",
            [] if self.is_open() => "an open file has bytes that it never had",
            [] if state.content.cells() == 0 => "a closed file is empty",
            [] => "a closed file is neither old nor new",
            _ if whole.first() > looks.last() => CONTENT_AHEAD,
            _ => "a file's attributes are ahead of its content",
        };
        faults.add(kind, || self.to_string());
        Vec::new()
    }

    /// A closed file's changes and writes end at the same step. In any file, a truncation shows in the content exactly if
    /// it shows as a change.
    fn hangs_together(&self, Fit { changes, writes, parts }: Fit) -> bool {
        let cuts = |from: usize, to: usize| (from..to).any(|at| self.steps()[at].kind == Kind::Truncate);
        let may_differ = self.is_open() || self.loss == Loss::Contents;
        (may_differ || changes == writes) && !cuts(writes, changes) && !cuts(changes, parts)
    }

    /// For an open file: the most steps whose writes all show, and the fewest that explain every cell.
    fn mixture(&self, content: &Content) -> Option<(usize, usize)> {
        let versions: Vec<&Content> = self.steps().iter().map(|step| &step.after.content).collect();
        let writes = (1..=versions.len()).rfind(|count| content.is_mixture_of(&versions[count - 1..]))?;
        let parts = (1..=versions.len()).find(|count| content.is_mixture_of(&versions[..*count]))?;
        Some((writes, parts))
    }

    /// Drops the fits in which a write is ahead of a change of the same file.
    fn in_own_order(&self, mut fits: Vec<Fit>, faults: &mut Faults) -> Vec<Fit> {
        let lack = |fit: &Fit| {
            let mut due = self.steps().iter().take(self.reach(fit.parts).1).skip(fit.changes);
            due.find(|step| step.kind.is_change())
        };
        if let Some(step) = fits.last().and_then(lack) {
            let kind = if step.kind == Kind::SetTime { TIME_LOST } else { CONTENT_AHEAD };
            faults.add(kind, || format!("{} is missing in {self}", describe(step)));
        }
        fits.retain(|fit| lack(fit).is_none());
        fits
    }

    /// After a wrong time it keeps all fits, so that the order is checked too.
    fn fits_with_time(&self, fits: &[Fit], mtime: Timestamp, faults: &mut Faults) -> Vec<Fit> {
        let timely: Vec<Fit> = fits.iter().copied().filter(|fit| self.time_fault(*fit, mtime).is_none()).collect();
        if !timely.is_empty() {
            return timely;
        }
        faults.add(self.time_fault(fits[0], mtime).expect("no fit is timely"), || self.to_string());
        fits.into()
    }

    fn time_fault(&self, fit: Fit, mtime: Timestamp) -> Option<&'static str> {
        let shows = |at: usize, step: &Step| at < if step.kind == Kind::Write { fit.parts } else { fit.changes };
        let mut steps = self.steps().iter().enumerate();
        let (last, step) = steps.rfind(|(at, step)| step.kind.alters_time() && shows(*at, step))?;
        if step.mtime == Some(mtime) {
            return None;
        }
        // A mount that drops writes still commits their time, because a part of them may have landed.
        let is_dropped = |later: &Step| later.kind == Kind::Write && later.mtime == Some(mtime);
        if self.loss == Loss::Contents && self.is_open() && self.steps()[last..].iter().any(is_dropped) {
            return None;
        }
        // So does a mount that has failed a write at a fence, because its outcome was unknown. On ext4, a failed write can
        // also move the time.
        let has_failed = |later: &Step| later.kind == Kind::Write && later.returned.is_none();
        let has_advanced = step.mtime.is_some_and(|own| own < mtime);
        if self.loss == Loss::Contents && self.is_open() && has_advanced && self.steps()[last..].iter().any(has_failed)
        {
            return None;
        }
        if step.kind == Kind::SetTime {
            // An open file that is new or emptied may get its attributes first. Its bytes then move the time.
            let is_recent = |step: &&Step| !matches!(step.kind, Kind::Close | Kind::Fsync);
            let mut earlier = self.steps()[..last].iter().rev().take_while(is_recent);
            let is_new = earlier.any(|step| step.kind.alters_content() && step.after.content.cells() == 0);
            let has_moved = self.steps().iter().all(|step| step.mtime != Some(mtime));
            let has_bytes = self.found.is_some_and(|found| found.state.content.cells() > 0);
            return (!(self.is_open() && is_new && has_bytes && has_moved)).then_some(TIME_LOST);
        }
        if step.mtime.is_some() && (step.kind == Kind::Create || step.precedes(self.settled)) {
            return Some("a file has its old bytes and another time");
        }
        let gave_it = |other: &Step| other.mtime == Some(mtime);
        if self.steps()[last..].iter().any(|later| later.kind == Kind::SetTime && gave_it(later)) {
            return Some("a time that a program has set is ahead of its writes");
        }
        // A recovery reads the leader's clock, which the mount's may be ahead of.
        let is_earlier = step.mtime.is_some_and(|own| mtime.as_nanos() < own.as_nanos() - self.clocks_differ);
        // A size commit that leaves before the newest write is stored carries that write's time less 1 ns.
        let is_from = |other: &Step| other.mtime.is_some_and(|own| matches!(own.as_nanos() - mtime.as_nanos(), 0 | 1));
        let is_old = is_earlier || (self.steps()[..last].iter().any(is_from) && !is_from(step));
        // A write without a lease lands before its time is committed, and no reader of that file fences its host.
        let is_pending = !self.is_over && !step.precedes(self.since);
        (is_old && !is_pending).then_some(match (self.is_open(), step.precedes(self.since)) {
            (false, _) => "a closed file has new bytes and an old time",
            (true, true) => "an open file has new bytes and an old time",
            (true, false) => "a write in flight has left new bytes and an old time",
        })
    }

    /// A demanded step that a fit lacks, and the step that demands it.
    fn lack(&self, fit: Fit, demands: &Demands<'a>) -> Option<(&'a Step, Option<&'a Step>)> {
        let Demands { changes, closes } = demands;
        let mut later = self.steps()[fit.changes..].iter();
        if let Some(step) = later.find(|step| step.kind.is_change() && step.precedes(changes.before)) {
            return Some((step, changes.by));
        }
        let mut later = self.steps()[fit.writes..].iter().skip_while(|step| !step.kind.alters_content());
        later.find_map(|step| match step.kind {
            Kind::Close if step.precedes(closes.before) => Some((step, closes.by)),
            Kind::Fsync if step.precedes(self.since) => Some((step, None)),
            _ => None,
        })
    }

    /// Adds what the steps that show in a fit demand.
    fn demand(&self, fit: Fit, demands: &mut Demands<'a>) {
        if let Some(step) = self.steps()[..fit.changes].iter().rfind(|step| step.kind.is_change()) {
            demands.changes.raise(step);
            if self.loss != Loss::Contents {
                demands.closes.raise(step);
            }
        }
        if let (Some(step), _) = self.reach(fit.parts) {
            demands.changes.raise(step);
            demands.closes.raise(step);
        }
    }

    /// What follows if the writes among the first `parts` steps show: all that precedes the returned write must show,
    /// and so must the changes among the returned number of this file's steps.
    fn reach(&self, parts: usize) -> (Option<&'a Step>, usize) {
        let steps = self.steps();
        let Some(last) = steps[..parts].iter().rposition(|step| step.kind == Kind::Write) else { return (None, 0) };
        let next =
            (last + 1..steps.len()).find(|at| steps[*at].kind.alters_content() || steps[*at].kind == Kind::Close);
        if let Some(close) = next.filter(|at| steps[*at].kind == Kind::Close && steps[*at].precedes(self.since)) {
            return (Some(&steps[last]), close);
        }
        let run = steps[..=last].iter().rev().take_while(|step| !matches!(step.kind, Kind::Close | Kind::Fsync));
        (run.filter(|step| step.kind == Kind::Write).last(), last)
    }
}

fn describe(step: &Step) -> String {
    let returned = step.returned.map(|returned| returned.to_string()).unwrap_or_default();
    let time = step.mtime.map(|time| format!(", mtime {}.{:09}", time.seconds, time.nanos)).unwrap_or_default();
    format!("`{}` ({}..{returned}{time})", step.text, step.began)
}

impl std::fmt::Display for File<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let steps: Vec<String> = self.steps().iter().map(describe).collect();
        write!(formatter, "{:?}\n      found: {:?}\n      steps: {}", self.object.inode, self.found, steps.join(", "))
    }
}

/// The number of faults of each kind, with the first as an example.
#[derive(Default)]
struct Faults(BTreeMap<&'static str, (usize, String)>);

impl Faults {
    fn add(&mut self, kind: &'static str, example: impl FnOnce() -> String) {
        self.0.entry(kind).or_insert_with(|| (0, example())).0 += 1;
    }

    fn or<T>(self, good: T) -> Result<T, String> {
        let mut text = String::new();
        for (kind, (count, example)) in &self.0 {
            _ = write!(text, "\n  - {kind} ({count}): {example}");
        }
        if text.is_empty() { Ok(good) } else { Err(text) }
    }
}
