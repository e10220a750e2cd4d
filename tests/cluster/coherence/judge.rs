//! A linearizability checker. It records the hosts' concurrent calls and their results, and searches for an order that
//! explains every result and respects real time.

use holdfast_sim::check::{Model, Verdict, linearizable_by_key};
use holdfast_sim::{CallId, History, WorldTime};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::time::Instant;

/// Independent objects, each checked separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Object {
    /// Names of files that are created, moved and removed. They form one object, because a move changes two names.
    Names,
    /// A part of a file's content.
    Slot(usize, u64),
    /// The length of a file.
    Length,
    /// A file that all hosts append to.
    Log,
}

/// An operation on an object. Most objects have only one place, 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asked {
    /// Creates a file at an empty place.
    Make(u64),
    /// Removes the file.
    Remove(u64),
    /// Moves the file to an empty place.
    Move(u64, u64),
    /// Reads a place; 0 means empty.
    Look(u64),
    /// Overwrites a place.
    Set(u64),
    /// Appends a value.
    Append(u64),
    /// Reads all values in order.
    All,
}

/// The result that the host received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Done,
    /// The file's inode number, which is never reused.
    Made(u64),
    /// The place is occupied.
    Exists,
    /// The place is empty.
    Absent,
    Holds(u64),
    Lists(Vec<u64>),
}

/// The sequential specification: the behaviour of a local disk.
struct Disk;

impl Model for Disk {
    type Input = (Object, Asked);
    type Output = Answer;
    /// The value at each occupied place.
    type State = BTreeMap<u64, u64>;

    fn initial(&self) -> Self::State {
        BTreeMap::new()
    }

    fn step(&self, state: &Self::State, input: &Self::Input, answer: Option<&Answer>) -> Option<Self::State> {
        // Only a read may go unanswered, and it changes nothing.
        let answer = answer?;
        let at = |place: &u64| state.get(place).copied().unwrap_or(0);
        let mut after = state.clone();
        let is_right = match (&input.1, answer) {
            (Asked::Make(place), Answer::Made(inode)) => after.insert(*place, *inode).is_none(),
            // A local disk looks up both names atomically, but this kernel does so in turn: each lookup is a separate
            // answer.
            (Asked::Make(place) | Asked::Move(_, place), Answer::Exists) => at(place) != 0,
            (Asked::Remove(place) | Asked::Move(place, _), Answer::Absent) => at(place) == 0,
            (Asked::Remove(place), Answer::Done) => after.remove(place).is_some(),
            (Asked::Move(from, to), Answer::Done) => {
                after.remove(from).is_some_and(|inode| after.insert(*to, inode).is_none())
            }
            (Asked::Look(place), Answer::Holds(value)) => at(place) == *value,
            (Asked::Set(value), Answer::Done) => {
                after = BTreeMap::from_iter((*value != 0).then_some((0, *value)));
                true
            }
            (Asked::Append(value), Answer::Done) => after.insert(state.len() as u64, *value).is_none(),
            (Asked::All, Answer::Lists(all)) => state.values().eq(all),
            // The answer does not match the operation.
            _ => false,
        };
        is_right.then_some(after)
    }
}

/// The history, recorded as the calls happen.
pub(super) struct Record {
    history: Mutex<History<(Object, Asked), Answer>>,
    begun: Instant,
}

impl Record {
    pub(super) fn new() -> Self {
        Self { history: Mutex::default(), begun: Instant::now() }
    }

    fn history(&self) -> MutexGuard<'_, History<(Object, Asked), Answer>> {
        self.history.lock()
    }

    fn now(&self) -> WorldTime {
        WorldTime(u64::try_from(self.begun.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    /// Records a call of one or several operations. If it returns no answers, its host has learned nothing.
    pub(super) fn call(&self, host: u32, asked: &[(Object, Asked)], call: impl FnOnce() -> Option<Vec<Answer>>) {
        let mut history = self.history();
        let calls: Vec<CallId> = asked.iter().map(|asked| history.invoke(self.now(), host, *asked)).collect();
        drop(history);
        let Some(answers) = call() else { return };
        assert_eq!(answers.len(), calls.len(), "{asked:?}: {answers:?}");
        let mut history = self.history();
        calls.into_iter().zip(answers).for_each(|(call, answer)| history.returned(self.now(), call, answer));
    }

    /// # Errors
    /// Describes the calls that have no valid order.
    pub(super) fn judge(self) -> Result<(), String> {
        let history = self.history.into_inner();
        match linearizable_by_key(&Disk, &history, |(object, _)| *object) {
            Verdict::Linearizable => Ok(()),
            Verdict::Violation(text) => Err(text),
            Verdict::Undecided { steps } => Err(format!("undecided after {steps} steps: make the rounds shorter")),
        }
    }
}

/// Sequential calls, each from a different host.
fn one_by_one(calls: &[(Object, Asked, Answer)]) -> Result<(), String> {
    let record = Record::new();
    for (host, (object, asked, answer)) in (0..).zip(calls) {
        record.call(host, &[(*object, *asked)], || Some(vec![answer.clone()]));
    }
    record.judge()
}

#[test]
fn the_checker_finds_stale_reads() {
    use Object::{Length, Log, Names};
    let made = (Names, Asked::Make(1), Answer::Made(7));
    let moved = (Names, Asked::Move(1, 2), Answer::Done);
    let look = |place, inode| (Names, Asked::Look(place), Answer::Holds(inode));
    assert_eq!(one_by_one(&[look(1, 0), made.clone(), moved.clone(), look(1, 0), look(2, 7)]), Ok(()));
    assert!(one_by_one(&[made.clone(), moved.clone(), look(1, 7)]).is_err(), "a stale name");
    assert!(one_by_one(&[made.clone(), look(1, 0)]).is_err(), "a stale absence");
    assert!(one_by_one(&[made.clone(), made.clone()]).is_err(), "made twice");
    assert!(one_by_one(&[made, moved.clone(), moved]).is_err(), "moved twice");
    let (set, reads) =
        (|value| (Length, Asked::Set(value), Answer::Done), |value| (Length, Asked::Look(0), Answer::Holds(value)));
    assert_eq!(one_by_one(&[reads(0), set(3), reads(3), set(0), reads(0)]), Ok(()));
    assert!(one_by_one(&[set(3), set(4), reads(3)]).is_err(), "a stale value");
    let append = |value| (Log, Asked::Append(value), Answer::Done);
    let lists = |all: &[u64]| (Log, Asked::All, Answer::Lists(all.to_vec()));
    assert_eq!(one_by_one(&[append(5), append(4), lists(&[5, 4])]), Ok(()));
    assert!(one_by_one(&[append(5), append(4), lists(&[5])]).is_err(), "one is not there yet");
    // Two concurrent calls may take either order, but all hosts must see the same order.
    let record = Record::new();
    record.call(0, &[(append(1).0, append(1).1)], || {
        record.call(1, &[(append(2).0, append(2).1)], || Some(vec![Answer::Done]));
        Some(vec![Answer::Done])
    });
    record.call(0, &[(Log, Asked::All)], || Some(vec![Answer::Lists(vec![2, 1])]));
    record.call(1, &[(Log, Asked::All)], || Some(vec![Answer::Lists(vec![1, 2])]));
    assert!(record.judge().is_err());
}
