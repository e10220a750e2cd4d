//! The programs that the model runs, and the rule that each of them needs.

use super::kernel::Op::{Load, Store, Truncate, Unlock, WriteFromMapping, WritePages, WriteParts};
use super::{Programs, Rule, Timing, Turns};
use holdfast_checker::{Violated, assert_holds, violates};

/// Both hosts add to a mapped counter under a lock.
const COUNTER: Programs = [&[&[Store(0), Store(0), Unlock]], &[&[Store(0), Unlock]]];
/// A mapped page beside another host's write.
const MAPPED_BESIDE_WRITE: Programs = [&[&[Store(1), Unlock], &[Load(0)]], &[&[WriteParts]]];
/// The second call can begin during a hand-over, and finds the pages that the first has filled.
const WRITES: Programs = [&[&[WritePages, WriteParts]], &[&[WritePages]]];
/// A thread stores into a page that a write fills.
const STORE_BESIDE_OWN_WRITE: Programs = [&[&[WritePages], &[Store(0), Unlock]], &[&[Load(0)]]];
/// A truncation stops the write-back of a dirty page.
const TRUNCATION: Programs = [&[&[Store(0), Truncate, Unlock]], &[&[Load(0)]]];
/// Each host's unlock meets a page whose read waits for the other's unlock.
const UNLOCK_BESIDE_GUARD: Programs = [&[&[Store(0), Unlock], &[Load(1)]], &[&[Store(1), Unlock], &[Load(0)]]];
/// A write has the inode's lock, and waits for a read that the hand-over holds.
const WRITE_FROM_MAPPING: Programs = [&[&[WriteFromMapping]], &[&[WriteFromMapping]]];
/// So does a truncation.
const TRUNCATION_BESIDE_FAULT: Programs = [&[&[Truncate], &[Store(0), Unlock]], &[&[WriteParts]]];
/// A write has the inode's lock, and waits for a guarded page. The other host needs a turn before it unlocks.
const WRITE_BESIDE_GUARD: Programs = [&[&[WriteParts], &[Load(1)]], &[&[Store(1), Store(1), Unlock]]];
/// A read waits for a guard while a write goes on.
const SLOW_WRITE_BESIDE_GUARD: Programs = [&[&[WriteParts], &[Load(0)]], &[&[Store(0), Unlock]]];
/// Each host needs the page that the other guards.
const CROSSED_GUARDS: Programs = [&[&[Store(0), Load(1), Unlock]], &[&[Store(1), Load(0), Unlock]]];

/// Each workload with the timing under which it must end, and its least number of states with any timing.
const WORKLOADS: [(Programs, Timing, usize); 11] = [
    (COUNTER, Timing::Patient, 1000),
    (MAPPED_BESIDE_WRITE, Timing::Patient, 3000),
    (WRITES, Timing::Patient, 3000),
    (STORE_BESIDE_OWN_WRITE, Timing::Prompt, 14_000),
    (TRUNCATION, Timing::Patient, 500),
    (UNLOCK_BESIDE_GUARD, Timing::Patient, 40_000),
    (WRITE_FROM_MAPPING, Timing::Prompt, 1500),
    (TRUNCATION_BESIDE_FAULT, Timing::Prompt, 2000),
    (WRITE_BESIDE_GUARD, Timing::Prompt, 6000),
    (SLOW_WRITE_BESIDE_GUARD, Timing::Prompt, 2500),
    (CROSSED_GUARDS, Timing::Prompt, 3500),
];

#[test]
fn turns_lose_no_change_with_any_timing() {
    for (programs, _, states_min) in WORKLOADS {
        assert_holds(Turns { programs, timing: Timing::Any, lacks: None }, states_min);
    }
}

#[test]
fn programs_that_take_turns_end() {
    for (programs, timing, _) in WORKLOADS {
        assert_holds(Turns { programs, timing, lacks: None }, 100);
    }
}

#[test]
fn turns_are_unsafe_without_any_one_of_their_rules() {
    for (rule, programs) in [
        (Rule::HoldReads, COUNTER),
        (Rule::DropAll, COUNTER),
        (Rule::NoUseAfterHandOver, COUNTER),
        (Rule::Guards, COUNTER),
        (Rule::AwaitCalls, WRITES),
        (Rule::ServeOnlyWhileBlocked, WRITES),
        (Rule::DropFilled, WRITES),
        (Rule::ReadsFollowWrites, STORE_BESIDE_OWN_WRITE),
        (Rule::FailAbandonedCall, WRITE_BESIDE_GUARD),
        (Rule::AbandonOnlyWhileBlocked, WRITE_BESIDE_GUARD),
        (Rule::AbandonOnlyBetweenPieces, SLOW_WRITE_BESIDE_GUARD),
    ] {
        assert!(violates(Turns { programs, timing: Timing::Any, lacks: Some(rule) }, Violated::Safety), "{rule:?}");
    }
}

#[test]
fn programs_hang_without_any_one_of_the_rules_for_progress() {
    for (rule, programs) in [
        (Rule::LeaveOutHeldReads, COUNTER),
        (Rule::ReplaceBlockedDrop, COUNTER),
        (Rule::MinimumLength, COUNTER),
        (Rule::LeaveOutAwaitedPages, COUNTER),
        (Rule::WriteBackBeforeUnlock, COUNTER),
        (Rule::ServeTruncations, TRUNCATION),
        (Rule::ServeBlockingCall, WRITES),
        (Rule::UnlockLeavesOutAwaitedPages, UNLOCK_BESIDE_GUARD),
        (Rule::StartAgain, WRITE_FROM_MAPPING),
        (Rule::Abandon, WRITE_BESIDE_GUARD),
        (Rule::Doubt, CROSSED_GUARDS),
    ] {
        let (_, timing, _) = WORKLOADS.into_iter().find(|(other, ..)| *other == programs).expect("a workload");
        assert!(violates(Turns { programs, timing, lacks: Some(rule) }, Violated::Progress), "{rule:?}");
    }
}
