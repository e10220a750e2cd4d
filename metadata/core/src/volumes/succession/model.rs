//! Every order of a pause, a fence, another host's acts and a return, with the real [`decide`].
//!
//! One mount uses one inode in one of five roles, and may also hold a lock name, an open policy or the volume. The other
//! host does each act at most once. It can break the lock name before the fence, and needs the fence for all else. The
//! servers may lose their records. The model keeps what has happened apart from what they can tell.
//!
//! Safety: a mount that was replaced never returns. Progress: any other returns, unless the records are in doubt.

use super::{Change, Facts, Finding, Hold, LockNames, decide};
use crate::checker::{Label, Protocol, Violated, assert_holds, changed, violates};
use holdfast_types::InodeId;
use holdfast_wire::open::OpenRule;
use std::collections::BTreeSet;

const FILE: InodeId = InodeId(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Role {
    Follower,
    Program,
    /// The other host was appending or creating too.
    Partner,
    SoleWriter,
    LockHolder,
}

/// What else keeps other hosts away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Protection {
    None,
    LockName,
    SingleWriter,
    Exclusive,
    Volume,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Act {
    Add,
    Truncate,
    Unlink,
    Lock,
    ChangeElsewhere,
    RemoveName,
    RemakeName,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Records {
    Whole,
    Overflowed,
    /// The other host has taken its locks under the volume lease, and has died.
    Unreported,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Paused,
    Fenced,
    Back,
    Out,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    role: Role,
    protection: Protection,
    phase: Phase,
    acts: BTreeSet<Act>,
    records: Records,
}

impl State {
    fn has(&self, acts: &[Act]) -> bool {
        acts.iter().any(|act| self.acts.contains(act))
    }

    fn is_changed(&self) -> bool {
        self.has(&[Act::Add, Act::Truncate, Act::Unlink])
    }

    /// P4, in terms of what has happened.
    fn is_replaced(&self) -> bool {
        let has_lost_role = match self.role {
            Role::Follower => false,
            Role::Program => self.has(&[Act::Add, Act::Truncate]),
            Role::Partner => self.has(&[Act::Truncate, Act::Unlink]),
            Role::SoleWriter => self.is_changed(),
            Role::LockHolder => self.is_changed() || self.has(&[Act::Lock]),
        };
        let do_both_write = self.role == Role::Partner && self.has(&[Act::Add]);
        let has_lost_protection = match self.protection {
            Protection::None => false,
            Protection::LockName => self.has(&[Act::RemakeName]) || (self.has(&[Act::RemoveName]) && do_both_write),
            Protection::SingleWriter => do_both_write,
            Protection::Exclusive => self.is_changed(),
            Protection::Volume => self.is_changed() || self.has(&[Act::ChangeElsewhere]),
        };
        has_lost_role || has_lost_protection
    }

    /// What the mount states and the servers have recorded.
    fn facts(&self) -> Facts {
        let hold = match self.role {
            Role::Follower => Hold::Reads,
            Role::Program => Hold::Runs,
            Role::Partner => Hold::Shares,
            Role::SoleWriter | Role::LockHolder => Hold::Owns,
        };
        let policy = match self.protection {
            Protection::SingleWriter => OpenRule::SingleWriter,
            Protection::Exclusive => OpenRule::Exclusive,
            Protection::None | Protection::LockName | Protection::Volume => OpenRule::Shared,
        };
        let change = match [Act::Add, Act::Truncate, Act::Unlink].map(|act| self.has(&[act])) {
            _ if self.records == Records::Overflowed => Change::Unknown,
            [false, false, false] => Change::None,
            [true, false, false] => Change::Added,
            [false, false, true] => Change::Retired,
            _ => Change::Other,
        };
        let lock_names = match [Act::RemoveName, Act::RemakeName].map(|act| self.has(&[act])) {
            [_, true] => LockNames::Broken(InodeId::ROOT),
            [true, false] => LockNames::InDoubt,
            [false, false] => LockNames::Intact,
        };
        let has_unreported_uses = self.records == Records::Unreported;
        let is_lock_taken = self.role == Role::LockHolder && self.has(&[Act::Lock]);
        Facts {
            had_volume: self.protection == Protection::Volume,
            is_volume_changed: self.is_changed() || self.has(&[Act::ChangeElsewhere]),
            has_unreported_uses,
            inodes: vec![Finding { inode: FILE, hold, policy, change }],
            lost_lock: (is_lock_taken && !has_unreported_uses).then_some(FILE),
            lock_names,
        }
    }
}

/// The protocol, with a function that hides a fact from the decision.
struct Pause(fn(&mut Facts));

impl Protocol for Pause {
    type State = State;

    fn starts(&self) -> Vec<State> {
        let roles = [Role::Follower, Role::Program, Role::Partner, Role::SoleWriter, Role::LockHolder];
        let protections = [
            Protection::None,
            Protection::LockName,
            Protection::SingleWriter,
            Protection::Exclusive,
            Protection::Volume,
        ];
        let start = |role, protection| State {
            role,
            protection,
            phase: Phase::Paused,
            acts: BTreeSet::new(),
            records: Records::Whole,
        };
        roles.into_iter().flat_map(|role| protections.map(|protection| start(role, protection))).collect()
    }

    fn steps(&self, state: &State) -> Vec<(Label, State)> {
        let mut facts = state.facts();
        self.0(&mut facts);
        let (label, phase) = match state.phase {
            Phase::Paused => ("is fenced", Phase::Fenced),
            Phase::Fenced if decide(&facts).is_ok() => ("resumes", Phase::Back),
            Phase::Fenced => ("stays out", Phase::Out),
            Phase::Back | Phase::Out => return Vec::new(),
        };
        vec![((label, 0), changed(state, |next| next.phase = phase))]
    }

    fn faults(&self, state: &State) -> Vec<(Label, State)> {
        let mut acts = Vec::new();
        let mut losses = Vec::new();
        if state.protection == Protection::LockName && matches!(state.phase, Phase::Paused | Phase::Fenced) {
            acts.push(if state.has(&[Act::RemoveName]) { Act::RemakeName } else { Act::RemoveName });
        }
        if state.phase == Phase::Fenced {
            acts.extend([Act::Add, Act::Truncate, Act::Unlink, Act::Lock, Act::ChangeElsewhere]);
            if state.records == Records::Whole {
                losses.extend([Records::Overflowed, Records::Unreported]);
            }
        }
        let act = |act| (("acts", 1), changed(state, |next| _ = next.acts.insert(act)));
        let lose = |records| (("loses records", 1), changed(state, |next| next.records = records));
        acts.into_iter().map(act).chain(losses.into_iter().map(lose)).collect()
    }

    fn is_safe(&self, state: &State) -> bool {
        state.phase != Phase::Back || !state.is_replaced()
    }

    fn is_finished(&self, state: &State) -> bool {
        state.phase == Phase::Back || state.is_replaced() || state.records != Records::Whole
    }
}

#[test]
fn a_paused_mount_returns_exactly_if_it_was_not_replaced() {
    assert_holds(Pause(|_| {}), 6000);
}

#[test]
fn a_zombie_returns_without_any_one_of_the_facts() {
    let omissions: [fn(&mut Facts); 7] = [
        |facts| facts.had_volume = false,
        |facts| facts.has_unreported_uses = false,
        |facts| facts.lost_lock = None,
        |facts| facts.lock_names = facts.lock_names.min(LockNames::InDoubt),
        |facts| {
            if facts.lock_names == LockNames::InDoubt {
                facts.lock_names = LockNames::Intact;
            }
        },
        |facts| facts.inodes[0].policy = OpenRule::Shared,
        |facts| facts.inodes.retain(|finding| finding.change != Change::Unknown),
    ];
    for (number, omit) in omissions.into_iter().enumerate() {
        assert!(violates(Pause(omit), Violated::Safety), "omission {number}");
    }
}

#[test]
fn a_harmless_mount_stays_out_without_its_footprint() {
    assert!(violates(Pause(|facts| facts.inodes[0].hold = Hold::Owns), Violated::Progress));
}
