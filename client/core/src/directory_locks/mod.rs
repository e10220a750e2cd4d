//! Makes `flock` on a directory exclude other hosts, although the kernel decides it alone and reports only the opens.
//!
//! A host has a directory's *token*, which is a lock at the metadata service, or else the mount keeps its programs from
//! locking: it holds the kernel's lock itself, as a *stand-in*. Each is exclusive, shared or absent.
//!
//! Invariant: while a program has the directory open, the stand-in allows no lock that the token does not.
//!
//! `directory` keeps that invariant. `intent` only chooses which of the two ways an open takes, so a wrong choice costs
//! a wait or an `EWOULDBLOCK`, and never gives a second holder. The shell calls this module outside the core's lock.

mod directory;
mod events;
mod intent;
#[cfg(test)]
mod tests;

pub use events::{Action, Allowed, Event, Open};

use directory::{Directory, Handle};
use holdfast_types::{InodeId, Instant};
use intent::Intents;
use std::collections::{BTreeMap, BTreeSet};

/// The directories that programs have open, and those that still have a token or a stand-in.
#[derive(Default)]
pub struct DirectoryLocks {
    directories: BTreeMap<InodeId, Directory>,
    timers: BTreeSet<(Instant, InodeId)>,
    intents: Intents,
}

/// The actions of a step, in their order.
pub type Actions = Vec<(InodeId, Action)>;

impl DirectoryLocks {
    /// Takes over a directory from the previous worker, with its token and stand-in. [`Self::tick`] must follow.
    pub fn restore(&mut self, now: Instant, inode: InodeId, handles: &[u64], token: Allowed, stand_in: Allowed) {
        let mut directory = Directory::restored(now, handles, token, stand_in);
        directory.timer = Some(now);
        self.timers.insert((now, inode));
        self.directories.insert(inode, directory);
    }

    /// Takes one event, and appends the actions that it calls for.
    pub fn step(&mut self, now: Instant, inode: InodeId, event: Event, actions: &mut Actions) {
        let directory = match event {
            Event::Opening(_) => self.directories.entry(inode).or_insert_with(Directory::new),
            // The service has a token on record that this worker does not know of.
            Event::Wanted => self
                .directories
                .entry(inode)
                .or_insert_with(|| Directory::restored(now, &[], Allowed::Nothing, Allowed::Exclusive)),
            _ => match self.directories.get_mut(&inode) {
                Some(directory) => directory,
                None => return,
            },
        };
        match event {
            Event::Opening(open) => {
                let is_drawn = self.intents.draws(inode, &open);
                directory.on_opening(now, open, self.intents.of(inode, &open), is_drawn);
            }
            Event::Used(handle) => return directory.on_used(handle),
            Event::Closed(handle) => {
                if let Some((Handle { open: Some(open), intent, .. }, outcome)) = directory.on_closed(now, handle) {
                    self.intents.learn(inode, &open, intent, outcome, directory.is_contended);
                }
            }
            Event::Wanted => directory.on_wanted(now),
            Event::Tested(left) => directory.on_tested(now, left),
            Event::TokenSet(is_granted) => directory.on_token_set(now, is_granted),
            Event::StandInSet(allowed) => directory.on_stand_in_set(now, allowed),
            Event::StandInLost => directory.on_stand_in_lost(now),
        }
        self.advance(now, inode, actions);
    }

    /// Carries out what is due.
    pub fn tick(&mut self, now: Instant, actions: &mut Actions) {
        while let Some(&(_, inode)) = self.timers.first().filter(|(at, _)| *at <= now) {
            self.advance(now, inode, actions);
        }
    }

    /// When [`Self::tick`] is due.
    pub fn next_tick(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// All directories that it knows.
    pub fn directories(&self) -> Vec<InodeId> {
        self.directories.keys().copied().collect()
    }

    /// Drops the stand-ins that only wait for the next open, because they keep the mount busy. Returns whether any
    /// is left.
    pub fn drop_idle_stand_ins(&mut self, now: Instant, actions: &mut Actions) -> bool {
        let ends = |(inode, directory): (&InodeId, &mut Directory)| directory.end_linger(now).then_some(*inode);
        let idle: Vec<InodeId> = self.directories.iter_mut().filter_map(ends).collect();
        for inode in &idle {
            self.advance(now, *inode, actions);
        }
        !idle.is_empty()
    }

    fn advance(&mut self, now: Instant, inode: InodeId, actions: &mut Actions) {
        let crowd = self.directories.len();
        let directory = self.directories.get_mut(&inode).expect("a directory with an event or a timer is known");
        if let Some(at) = directory.timer {
            self.timers.remove(&(at, inode));
        }
        directory.timer = directory.advance(now, crowd, &mut |action| actions.push((inode, action)));
        match directory.timer {
            Some(at) => _ = self.timers.insert((at, inode)),
            None if directory.is_unused() => _ = self.directories.remove(&inode),
            None => {}
        }
    }
}
