//! Advisory locks: their wire types, and the rules for conflicts, merging and deadlocks.
//!
//! As on Linux there are two independent lock spaces: byte ranges (`fcntl` locks, owned by a process or an open file
//! description) and whole files (`flock`, owned by an open file). An owner is identified by its session and a number
//! that its kernel chose.
//!
//! From feature level 6 a directory has one kind of lock, its *token*: the right of a host to let its programs `flock`
//! the directory. The kernel does not report those calls, so the owner is the mount (docs/design/mount.md).

use holdfast_types::SessionId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A lock space. Only locks in the same space conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockSpace {
    /// `fcntl(2)`: byte ranges.
    Range,
    /// `flock(2)`: whole files.
    Whole,
}

/// A lock's mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LockKind {
    /// Conflicts with exclusive locks.
    Shared,
    /// Conflicts with all locks.
    Exclusive,
}

/// A request to take, test or release a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lock {
    pub space: LockSpace,
    /// The owner within the session.
    pub owner: u64,
    /// The process, for `F_GETLK` on the same host.
    pub pid: u32,
    /// First byte.
    pub start: u64,
    /// Last byte. `i64::MAX` means the end of the file, however it grows.
    pub end: u64,
    /// `None`: unlock.
    pub kind: Option<LockKind>,
}

impl Lock {
    /// The owner of a mount's tokens. The kernel's owners are 64-bit hashes. A resuming mount uses the one above this
    /// for the locks that it has released too early.
    pub const TOKEN_OWNER: u64 = u64::MAX - 1;
    /// In place of a process: see [`Self::is_demanded`].
    const DEMANDED: u32 = u32::MAX;

    /// A request for a directory's token. It is a byte range, because a refused conversion must keep the old lock.
    pub fn token(kind: Option<LockKind>, is_demanded: bool) -> Self {
        let pid = if is_demanded { Self::DEMANDED } else { 0 };
        Self { space: LockSpace::Range, owner: Self::TOKEN_OWNER, pid, start: 0, end: i64::MAX as u64, kind }
    }

    /// Whether it is for a directory's token.
    pub fn is_token(&self) -> bool {
        self.owner == Self::TOKEN_OWNER
    }

    /// Whether a program seems to want the lock itself. A token that is not demanded takes nothing from a silent host.
    pub fn is_demanded(&self) -> bool {
        !self.is_token() || self.pid == Self::DEMANDED
    }

    /// Whether a directory can have it.
    pub fn suits_directory(&self) -> bool {
        self.owner >= Self::TOKEN_OWNER
    }

    /// Whether it is a shared lock on all of a file, however long that grows.
    pub fn shares_whole_file(&self) -> bool {
        self.kind == Some(LockKind::Shared) && self.start == 0 && self.end >= i64::MAX as u64
    }
}

impl Lock {
    /// The lock that results if this request is granted. `None` for an unlock.
    pub fn held_by(&self, session: SessionId) -> Option<HeldLock> {
        let Self { owner, pid, start, end, .. } = *self;
        self.kind.map(|kind| HeldLock { session, owner, pid, start, end, kind })
    }
}

/// A granted lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HeldLock {
    /// The owner's session.
    pub session: SessionId,
    /// The owner within the session.
    pub owner: u64,
    /// The process, on the session's host.
    pub pid: u32,
    /// First byte.
    pub start: u64,
    /// Last byte.
    pub end: u64,
    /// Shared or exclusive.
    pub kind: LockKind,
}

impl HeldLock {
    /// Whether the two ranges have a byte in common.
    pub fn overlaps(&self, asked: &Lock) -> bool {
        self.start <= asked.end && asked.start <= self.end
    }

    /// Whether another owner's request has to wait for this lock.
    pub fn excludes(&self, asked: &Lock) -> bool {
        self.overlaps(asked)
            && asked.kind.is_some_and(|kind| self.kind == LockKind::Exclusive || kind == LockKind::Exclusive)
    }
}

/// An owner's ranges after it sets or releases `lock`. `own` are its ranges that overlap or touch `lock`, in any order.
/// Covered parts are replaced, the rest stays, and adjacent ranges of the same kind merge.
pub fn replaced(own: &[HeldLock], session: SessionId, lock: &Lock) -> Vec<HeldLock> {
    let mut after = Vec::with_capacity(own.len() + 2);
    let mut new = lock.held_by(session);
    for held in own {
        let touches = held.start <= lock.end.saturating_add(1) && lock.start <= held.end.saturating_add(1);
        if let Some(new) = new.as_mut().filter(|new| touches && new.kind == held.kind) {
            new.start = new.start.min(held.start);
            new.end = new.end.max(held.end);
            continue;
        }
        if held.start < lock.start {
            after.push(HeldLock { end: held.end.min(lock.start - 1), ..*held });
        }
        if held.end > lock.end {
            after.push(HeldLock { start: held.start.max(lock.end + 1), ..*held });
        }
    }
    after.extend(new);
    after.sort_unstable_by_key(|held| held.start);
    after
}

/// Whether `wait` would deadlock: whether an owner that blocks it (`in_the_way`) waits for `owner`, directly or
/// indirectly, through any of its own waits (`waits_of`).
///
/// # Errors
/// Any error from `in_the_way`.
pub fn closes_circle<W: Copy, O: Copy + Ord, E>(
    wait: W,
    owner: O,
    mut in_the_way: impl FnMut(&W) -> Result<Vec<O>, E>,
    waits_of: impl Fn(O) -> Vec<W>,
) -> Result<bool, E> {
    let mut seen = BTreeSet::new();
    let mut waits = vec![wait];
    while let Some(next) = waits.pop() {
        for other in in_the_way(&next)? {
            if other == owner {
                return Ok(true);
            }
            if seen.insert(other) {
                waits.extend(waits_of(other));
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use LockKind::{Exclusive, Shared};

    const SESSION: SessionId = SessionId(1);
    const END: u64 = i64::MAX as u64;

    fn held(start: u64, end: u64, kind: LockKind) -> HeldLock {
        HeldLock { session: SESSION, owner: 7, pid: 1, start, end, kind }
    }

    fn lock(start: u64, end: u64, kind: Option<LockKind>) -> Lock {
        Lock { space: LockSpace::Range, owner: 7, pid: 1, start, end, kind }
    }

    #[test]
    fn ranges_split_merge_and_unlock() {
        let cases: &[(&[HeldLock], Lock, &[HeldLock])] = &[
            (&[], lock(0, 9, Some(Shared)), &[held(0, 9, Shared)]),
            (&[held(0, 9, Shared)], lock(10, 19, Some(Shared)), &[held(0, 19, Shared)]),
            (&[held(0, 9, Shared)], lock(10, 19, Some(Exclusive)), &[held(0, 9, Shared), held(10, 19, Exclusive)]),
            (&[held(0, END, Exclusive)], lock(5, 5, None), &[held(0, 4, Exclusive), held(6, END, Exclusive)]),
            (
                &[held(0, 9, Shared)],
                lock(3, 5, Some(Exclusive)),
                &[held(0, 2, Shared), held(3, 5, Exclusive), held(6, 9, Shared)],
            ),
            (&[held(0, 3, Shared), held(6, 9, Shared)], lock(2, 7, Some(Shared)), &[held(0, 9, Shared)]),
            (&[held(0, 3, Shared), held(6, 9, Exclusive)], lock(0, END, None), &[]),
            (&[held(0, 4, Exclusive)], lock(0, 4, Some(Shared)), &[held(0, 4, Shared)]),
        ];
        for (own, asked, expected) in cases {
            assert_eq!(replaced(own, SESSION, asked), *expected, "{own:?} and {asked:?}");
        }
    }

    /// After any sequence of requests, the owner holds each byte as it last requested.
    #[test]
    fn each_byte_has_its_last_requested_lock() {
        let mut random = holdfast_types::prng::Prng::new(5);
        let mut bytes: [Option<LockKind>; 32] = [None; 32];
        let mut own: Vec<HeldLock> = Vec::new();
        for _ in 0..2000 {
            let start = random.below(32);
            let end = start + random.below(32 - start);
            let kind = [None, Some(Shared), Some(Exclusive)][random.below(3) as usize];
            own = replaced(&own, SESSION, &lock(start, end, kind));
            bytes[start as usize..=end as usize].fill(kind);
            let mut seen = [None; 32];
            for held in &own {
                for byte in held.start..=held.end {
                    assert_eq!(seen[byte as usize].replace(held.kind), None, "held twice");
                }
            }
            assert_eq!(seen, bytes);
            assert!(
                own.windows(2).all(|pair| pair[0].end + 1 < pair[1].start || pair[0].kind != pair[1].kind),
                "touching ranges of one kind are one: {own:?}"
            );
        }
    }

    #[test]
    fn deadlock_cycle_of_any_length_is_found() {
        // The wait-for graph: 1 -> 2 -> 3 -> 4, and 3 -> 5.
        let waits = [(1, 2), (2, 3), (3, 4), (3, 5)];
        let of = |owner: u8| waits.iter().copied().filter(move |(waiter, _)| *waiter == owner).collect::<Vec<_>>();
        let circle = |wait: (u8, u8)| closes_circle(wait, wait.0, |wait| Ok::<_, ()>(vec![wait.1]), of);
        assert_eq!(
            (circle((4, 1)), circle((5, 2)), circle((4, 6)), circle((6, 1))),
            (Ok(true), Ok(true), Ok(false), Ok(false))
        );
        assert_eq!(closes_circle((4, 1), 4, |_| Err("unreadable"), of), Err("unreadable"));
    }

    #[test]
    fn only_shared_locks_are_compatible() {
        assert!(!held(0, 9, Shared).excludes(&lock(0, 9, Some(Shared))));
        assert!(held(0, 9, Shared).excludes(&lock(9, 9, Some(Exclusive))));
        assert!(held(0, 9, Exclusive).excludes(&lock(9, END, Some(Shared))));
        assert!(!held(0, 9, Exclusive).excludes(&lock(10, END, Some(Exclusive))));
        assert!(!held(0, 9, Exclusive).excludes(&lock(0, 9, None)));
    }
}
