//! How the mount shares files and directories with other hosts: leases, turns, guards and locks.
//!
//! | module | job |
//! | --- | --- |
//! | [`acquire`] | chooses the write leases to ask for |
//! | [`lease`] | accepts, drains and releases leases |
//! | [`recall`] | carries out the leader's recalls |
//! | [`turns`] | takes turns on a directory, or on the end of a file |
//! | [`beside_readers`] | takes a turn at a file that other hosts have open for reading |
//! | [`file_turns`] | takes a lease for each use of a file that is open for writing |
//! | [`direct_io`] | lets direct reads and overwrites go without a turn |
//! | [`hand_overs`] | has the shell take a file from the kernel before its lease ends |
//! | [`guards`] | takes guards, and keeps the service's record of them in step |
//! | [`page_guards`] | keeps pages with unfinished stores from other hosts |
//! | [`mappings`] | delays a recall for the kernel's pages, and finds shared memory below feature level 6 |
//! | [`lock`] | lock calls |

pub(super) mod acquire;
pub(super) mod beside_readers;
pub(super) mod direct_io;
pub(super) mod file_turns;
pub(super) mod guards;
pub(super) mod hand_overs;
pub(crate) mod lease;
pub(super) mod lock;
pub(super) mod mappings;
pub(super) mod page_guards;
pub(super) mod recall;
pub(crate) mod turns;
