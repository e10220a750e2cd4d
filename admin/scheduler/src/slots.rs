//! Decides which open runs start now.
//!
//! Invariant: backups that make no progress hold up only their own target.

use holdfast_wire::scheduler::{BACKUPS_PER_TARGET, Task};
use std::time::Duration;

/// A snapshot mostly waits.
const SNAPSHOTS_AT_ONCE: usize = 16;
/// A backup can use a core. The first one of a target may exceed the lower limit, so that slow targets delay no other.
const BACKUPS_WORKING: (usize, usize) = (2, 4);
/// A backup without progress for this long waits for something, and leaves its core to another.
const STALLED: Duration = Duration::from_secs(3);

/// A run that is being carried out.
#[derive(Clone, Copy)]
pub struct Occupant<'a> {
    pub task: Task,
    pub target: Option<&'a str>,
    /// The time since its start or its last progress.
    pub since_progress: Duration,
}

/// Whether a run may start beside these.
pub fn has_room<'a>(running: impl Iterator<Item = Occupant<'a>>, task: Task, target: Option<&str>) -> bool {
    let alike: Vec<Occupant<'_>> = running.filter(|other| other.task == task).collect();
    if task == Task::Snapshot {
        return alike.len() < SNAPSHOTS_AT_ONCE;
    }
    let working = alike.iter().filter(|other| other.since_progress < STALLED).count();
    match alike.iter().filter(|other| other.target == target).count() {
        0 => working < BACKUPS_WORKING.1,
        own => own < BACKUPS_PER_TARGET && working < BACKUPS_WORKING.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a backup may start beside those with these targets and seconds without progress.
    fn may_start(target: &str, running: &[(&str, u64)]) -> bool {
        let running = running.iter().map(|(target, seconds)| Occupant {
            task: Task::Backup,
            target: Some(target),
            since_progress: Duration::from_secs(*seconds),
        });
        has_room(running, Task::Backup, Some(target))
    }

    #[test]
    fn hung_backups_hold_up_only_their_own_target() {
        let hung = [("a", 60), ("a", 60), ("b", 60), ("b", 60), ("c", 60)];
        assert_eq!(["a", "b", "c", "d"].map(|target| may_start(target, &hung)), [false, false, true, true]);
    }

    #[test]
    fn working_backups_are_limited() {
        let two = [("a", 0), ("b", 0)];
        assert_eq!(["a", "c"].map(|target| may_start(target, &two)), [false, true]);
        assert!(!may_start("e", &[("a", 0), ("b", 0), ("c", 0), ("d", 0)]));
    }
}
