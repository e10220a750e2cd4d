//! The calls that the threads have made, and the state that each has left.
//!
//! One thread at a time works on a file, so its steps have one order. The steps of different files are ordered by the
//! numbers that [`crate::jobs::round::Round::next_number`] gave them when they began and returned.

use super::content::Content;
use bytes::Bytes;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::FileKind;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

/// A directory and a name in it.
pub(super) type Place = (InodeId, String);

/// All that is compared of a file, except its content and its time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Look {
    pub(super) names: BTreeSet<Place>,
    pub(super) mode: u16,
    pub(super) owner: (u32, u32),
    /// Includes the ACL.
    pub(super) xattrs: BTreeMap<Bytes, Bytes>,
    pub(super) target: Bytes,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    pub(super) look: Look,
    pub(super) content: Content,
}

/// What a step is to the rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The create of a regular file, which leaves it open.
    Create,
    Truncate,
    SetTime,
    /// Any other change of names or attributes.
    Change,
    Write,
    Close,
    Fsync,
}

impl Kind {
    /// Whether it is a change of names or attributes.
    pub(super) fn is_change(self) -> bool {
        matches!(self, Self::Create | Self::Truncate | Self::SetTime | Self::Change)
    }

    pub(super) fn alters_content(self) -> bool {
        matches!(self, Self::Create | Self::Truncate | Self::Write)
    }

    pub(super) fn alters_time(self) -> bool {
        self.alters_content() || self == Self::SetTime
    }
}

/// One call on one file. A rename over another file is a step of both.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) kind: Kind,
    pub(super) text: String,
    pub(super) began: u64,
    /// `None`: it is in flight, or has failed.
    pub(super) returned: Option<u64>,
    pub(super) after: State,
    /// The time that it has given the file, if it gives one and the thread has learned it.
    pub(super) mtime: Option<Timestamp>,
}

impl Step {
    pub(super) fn precedes(&self, number: u64) -> bool {
        self.returned.is_some_and(|returned| returned < number)
    }
}

/// A file, directory or symlink.
pub(super) struct Object {
    pub(super) kind: FileKind,
    /// Unknown until its create returns.
    pub(super) inode: Option<InodeId>,
    pub(super) steps: Vec<Step>,
}

#[derive(Default)]
pub(super) struct History {
    pub(super) objects: RefCell<Vec<Object>>,
    /// The times of the steps before this number were committed long before any outage.
    pub(super) settled: Cell<u64>,
    /// When each successful sync of the whole mount began and returned.
    pub(super) syncs: RefCell<Vec<(u64, u64)>>,
}

impl History {
    pub(super) fn add(&self, kind: FileKind) -> usize {
        let mut objects = self.objects.borrow_mut();
        objects.push(Object { kind, inode: None, steps: Vec::new() });
        objects.len() - 1
    }

    /// An object's state after its last step.
    pub(super) fn state(&self, object: usize) -> State {
        self.objects.borrow()[object].steps.last().map(|step| step.after.clone()).unwrap_or_default()
    }

    pub(super) fn begin(&self, object: usize, began: u64, kind: Kind, text: String, change: impl FnOnce(&mut State)) {
        let mut after = self.state(object);
        change(&mut after);
        self.objects.borrow_mut()[object].steps.push(Step { kind, text, began, returned: None, after, mtime: None });
    }

    /// Completes the record of an object's last step.
    pub(super) fn amend(&self, object: usize, change: impl FnOnce(&mut Step)) {
        change(self.objects.borrow_mut()[object].steps.last_mut().expect("a step has begun"));
    }
}
