//! Estimates the replicas, bytes and time that a rebuild has left. All callers get the same estimate.
//!
//! * Nodes report the bytes stored per disk, not per group. The estimate therefore uses the average size for a replica
//!   not yet started, and the bytes that the disk lacks for one being filled. A briefly absent disk lacks little.
//! * Data overwritten in place is not counted, because it does not change the bytes stored.

use crate::api::ticks;
use crate::cluster::placement::moves::Plan;
use holdfast_wire::admin::RebuildStatus;
use std::collections::VecDeque;
use std::time::Duration;

/// The window over which the rebuild speed is measured.
const SPEED_TICKS: u64 = ticks(Duration::from_secs(60));
/// The fixed cost of starting, comparing and promoting a replica, expressed in bytes. Chosen by eye.
const COPY_BYTES_LEAST: u64 = 16 << 20;

/// The bytes and replicas that a disk stores.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stock {
    pub(crate) bytes: u64,
    /// Complete replicas.
    pub(crate) whole: u32,
    /// Replicas being filled, each with an unknown part of its data.
    pub(crate) filling: u32,
}

/// The progress of a rebuild.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    status: RebuildStatus,
    /// Samples of the remaining work. Cleared when no replica is left to copy, or when their number rises.
    left: VecDeque<Left>,
}

#[derive(Clone, Copy, Debug)]
struct Left {
    at: u64,
    copies: u64,
    /// In bytes, including each replica's fixed cost.
    work: u64,
}

impl Progress {
    /// As of the last [`Progress::learn`].
    pub(crate) fn status(&self) -> &RebuildStatus {
        &self.status
    }

    /// Updates the estimate at tick `now`, from the plan and from what the reachable disks store.
    pub(crate) fn learn(&mut self, now: u64, plan: &Plan, stocks: &[Stock]) {
        let bytes_left = bytes_left(plan.waiting(), stocks);
        self.status = RebuildStatus {
            lost: plan.lost,
            draining: plan.draining,
            moving: plan.crowded + plan.uneven,
            under_way: plan.under_way,
            bytes_left,
            seconds_left: None,
        };
        let copies = self.status.copies_left();
        // More replicas left means a new task, whose speed is not yet known.
        if copies == 0 || self.left.back().is_some_and(|before| copies > before.copies) {
            self.left.clear();
        }
        if copies > 0 {
            let work = bytes_left.saturating_add(copies * COPY_BYTES_LEAST);
            self.left.push_back(Left { at: now, copies, work });
        }
        while self.left.len() > 2 && self.left.front().is_some_and(|first| first.at + SPEED_TICKS < now) {
            self.left.pop_front();
        }
        self.status.seconds_left = seconds_left(&self.left);
    }
}

/// Estimates the bytes left to copy, for both waiting replicas and those being filled.
fn bytes_left(waiting: u32, stocks: &[Stock]) -> u64 {
    let copy = copy_bytes(stocks);
    let lacks = |stock: &Stock| {
        let all = copy.saturating_mul(u64::from(stock.whole + stock.filling));
        all.saturating_sub(stock.bytes).min(copy.saturating_mul(u64::from(stock.filling)))
    };
    stocks.iter().map(lacks).fold(copy.saturating_mul(u64::from(waiting)), u64::saturating_add)
}

/// Estimates a replica's size, using the nearly complete disks if there are any.
fn copy_bytes(stocks: &[Stock]) -> u64 {
    let average = |some: &dyn Fn(&Stock) -> bool| {
        // A replica being filled counts as half.
        let sum = |(bytes, halves): (u64, u64), stock: &Stock| {
            (bytes + stock.bytes, halves + 2 * u64::from(stock.whole) + u64::from(stock.filling))
        };
        let (bytes, halves) = stocks.iter().filter(|stock| some(stock)).fold((0, 0), sum);
        (u128::from(bytes) * 2).checked_div(u128::from(halves)).map(|bytes| bytes as u64)
    };
    average(&|stock| stock.filling * 4 <= stock.whole).or_else(|| average(&|_| true)).unwrap_or(0)
}

/// The time left at the speed of the last minute.
fn seconds_left(left: &VecDeque<Left>) -> Option<u64> {
    let first = left.front()?;
    let last = left.back()?;
    let done = first.work.checked_sub(last.work).filter(|done| *done > 0)?;
    let ticks_left = u128::from(last.work) * u128::from(last.at - first.at) / u128::from(done);
    Some((ticks_left as u64).div_ceil(ticks(Duration::from_secs(1))))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn stock(gib: u64, whole: u32, filling: u32) -> Stock {
        Stock { bytes: gib * GIB, whole, filling }
    }

    #[test]
    fn bytes_left_cover_pending_and_partial_replicas() {
        let full = stock(200, 100, 0);
        assert_eq!(bytes_left(7, &[full, full]), 14 * GIB, "to be begun");
        assert_eq!(bytes_left(0, &[full, full, stock(0, 0, 4)]), 8 * GIB, "just begun");
        assert_eq!(bytes_left(0, &[full, full, stock(5, 0, 4)]), 3 * GIB, "further");
        assert_eq!(bytes_left(0, &[full, full, stock(200, 0, 100)]), 0, "all is there, and to be compared");
        assert_eq!(bytes_left(0, &[full, full, stock(190, 0, 100)]), 10 * GIB, "written while it was away");
        assert_eq!(bytes_left(0, &[full, full, stock(230, 90, 10)]), 0, "it has old copies to remove");
        assert_eq!(bytes_left(3, &[]), 0, "no node is reachable");
        // Every disk is filling many replicas, which count as halves.
        assert_eq!(copy_bytes(&[stock(14, 5, 4), stock(14, 5, 4)]), 2 * GIB);
    }

    #[test]
    fn time_left_uses_the_last_minutes_speed() {
        let full = stock(100, 100, 0);
        let mut progress = Progress::default();
        let mut learn = |second: u64, waiting: u32| {
            let plan = Plan { lost: waiting, ..Plan::default() };
            progress.learn(second * ticks(Duration::from_secs(1)), &plan, &[full]);
            (progress.status().bytes_left / GIB, progress.status().seconds_left)
        };
        assert_eq!(learn(0, 0), (0, None));
        assert_eq!(learn(1, 100), (100, None), "nothing is known of the speed");
        assert_eq!(learn(11, 90), (90, Some(90)));
        assert_eq!(learn(21, 85), (85, Some(114)));
        assert_eq!(learn(22, 95), (95, None), "another task");
        assert_eq!(learn(23, 95), (95, None), "nothing moves");
        assert_eq!(learn(24, 0), (0, None));
    }
}
