//! The cores of a simulated storage node, one per slice, and their input queues. The routing and combining are the
//! product's.

use holdfast_storage_core::combine::{self, Acknowledgements};
use holdfast_storage_core::{Input, Route, Slices, StorageCore};
use holdfast_types::{Instant, MapVersion};
use holdfast_wire::admin::GroupScrub;
use holdfast_wire::extensions::Extensions;
use holdfast_wire::loss::KeptReplicas;
use std::collections::VecDeque;
use std::ops::Range;

/// A process's cores.
pub(super) struct Cores {
    routing: Slices,
    pub(super) all: Vec<StorageCore>,
    inboxes: Vec<VecDeque<Input>>,
    /// Slices that take no input for a moment, as if their thread were preempted.
    pub(super) stalled: Vec<bool>,
    pub(super) acknowledgements: Acknowledgements,
}

impl Cores {
    pub(super) fn new(routing: Slices, all: Vec<StorageCore>) -> Self {
        let (inboxes, stalled) = (vec![VecDeque::new(); all.len()], vec![false; all.len()]);
        Self { routing, all, inboxes, stalled, acknowledgements: Acknowledgements::new(routing) }
    }

    /// Queues an input. Returns the slices that got it.
    pub(super) fn queue(&mut self, input: Input) -> Range<usize> {
        let slices = match self.routing.route(&input) {
            Route::One(slice) => slice..slice + 1,
            Route::All => 0..self.all.len(),
        };
        for (slice, input) in slices.clone().zip(std::iter::repeat_n(input, slices.len())) {
            self.inboxes[slice].push_back(input);
        }
        slices
    }

    /// A slice's next input, unless it is stalled.
    pub(super) fn take(&mut self, slice: usize) -> Option<Input> {
        if self.stalled[slice] { None } else { self.inboxes[slice].pop_front() }
    }

    /// The version of the newest slice's map, which the node names when it fetches a delta.
    pub(super) fn map_version(&self) -> MapVersion {
        self.all.iter().map(StorageCore::map_version).max().expect("a node has a slice")
    }

    /// The extensions of a heartbeat.
    pub(super) fn extensions(&self) -> Extensions {
        let mut extensions = Extensions::default().with(&combine::evidence(self.all.iter().map(StorageCore::evidence)));
        if let Some(open) = combine::open_fences(self.all.iter().map(StorageCore::open_fences)) {
            extensions.set(&open);
        }
        if let Some(in_use) = combine::volumes_in_use(self.all.iter().map(StorageCore::volumes_in_use)) {
            extensions.set(&in_use);
        }
        if let Some(report) = combine::audit_report(self.all.iter().map(StorageCore::audit_report)) {
            extensions.set(&report);
        }
        if !self.kept().0.is_empty() {
            extensions.set(&self.kept());
        }
        extensions
    }

    pub(super) fn kept(&self) -> KeptReplicas {
        combine::kept(self.all.iter().map(StorageCore::kept))
    }

    pub(super) fn scrubs(&self, now: Instant) -> Vec<GroupScrub> {
        combine::scrubs(self.all.iter().map(|core| core.scrubs(now)))
    }
}
