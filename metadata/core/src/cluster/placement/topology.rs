//! The disks of a pool, by failure domain, with the share of groups that each should hold.

use super::disk::{Disk, LEVELS, Place, counts, domain};
use super::shares;
use std::collections::BTreeMap;

/// The disks and their numbered failure domains.
#[derive(Debug)]
pub(crate) struct Topology {
    /// Sorted by `place`.
    pub(crate) disks: Vec<Disk>,
    /// Each disk's domain at each level.
    domains: Vec<[u32; LEVELS]>,
    /// For each level, the most members of one group that a domain may hold.
    pub(crate) caps: [u32; LEVELS],
    /// How many homes each disk should have.
    pub(crate) shares: Vec<f64>,
}

impl Topology {
    /// Works out domains and shares for a number of groups.
    pub(crate) fn new(mut disks: Vec<Disk>, groups: usize, replicas: u32) -> Self {
        disks.sort_by_key(|disk| disk.place);
        disks.dedup_by_key(|disk| disk.place);
        let mut numbers: [BTreeMap<Vec<String>, u32>; LEVELS] = Default::default();
        let mut domains = Vec::with_capacity(disks.len());
        for disk in &disks {
            let mut mine = [0; LEVELS];
            for level in 0..LEVELS {
                let next = numbers[level].len() as u32;
                mine[level] = *numbers[level].entry(domain(disk, level)).or_insert(next);
            }
            domains.push(mine);
        }
        let mut caps = [replicas; LEVELS];
        for (level, cap) in caps.iter_mut().enumerate() {
            let mut there: Vec<u32> =
                disks.iter().zip(&domains).filter(|(d, _)| counts(d)).map(|(_, of)| of[level]).collect();
            there.sort_unstable();
            there.dedup();
            *cap = replicas.div_ceil((there.len() as u32).max(1));
        }
        let shares = shares::shares(&disks, &domains, caps, groups, replicas);
        Self { disks, domains, caps, shares }
    }

    /// A disk's index in `disks`.
    pub(crate) fn find(&self, place: Place) -> Option<usize> {
        self.disks.binary_search_by_key(&place, |disk| disk.place).ok()
    }

    /// Whether any failure domain holds more of these homes than its cap.
    pub(crate) fn is_crowded(&self, homes: &[usize]) -> bool {
        (0..LEVELS).any(|level| {
            let domain = |home: &usize| self.domains[*home][level];
            let there = |home: &usize| homes.iter().filter(|other| domain(other) == domain(home)).count() as u32;
            homes.iter().any(|home| there(home) > self.caps[level])
        })
    }

    /// The penalty for adding `disk` to a group with the homes `others`. Wider domains weigh more.
    pub(crate) fn crowding(&self, others: &[usize], disk: usize) -> u32 {
        let mut sum = 0;
        for level in 0..LEVELS {
            let mine = self.domains[disk][level];
            let there = others.iter().filter(|other| self.domains[**other][level] == mine).count() as u32;
            if there >= self.caps[level] {
                sum += 1 << level;
            }
        }
        sum
    }
}
