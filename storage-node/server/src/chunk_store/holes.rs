//! Returns free blocks to the host's file system, by punching holes into the extent files.
//!
//! ```text
//! used ──freed──▶ pending ──checkpoint──▶ free ──surplus──▶ being punched ──▶ hole
//!   ▲                                     │ ▲                                  │
//!   └────────────────taken────────────────┘ └───────allocated and synced───────┘
//! ```
//! * Only free blocks are punched, so no record that a restart may replay writes into a hole.
//! * A block that *may* lack space counts as a hole. After a restart, that is every free block of a file with holes.
//! * Some free blocks keep their space: as many as writes took lately, so that churn and large overwrites reuse them.

use super::files::Files;
use super::space::{FreeSpace, Run};
use holdfast_journal::DiskFile;
use holdfast_types::limits::BLOCK_BYTES;
use std::collections::{BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::sync::Arc;

/// The ticks over which demand is measured: longer than the wait for the checkpoint that frees overwritten blocks.
const DEMAND_TICKS: usize = 6;
/// The ticks to wait after a failed punch.
const PAUSE_TICKS: u32 = 20;
/// The most runs in a job or a refill: some milliseconds of system calls.
const RUNS_MAX: usize = 256;
/// The most steps of free blocks in a job. They count as free twice while it runs, so this is far below the low mark.
const JOB_STEPS_MAX: u32 = 4;

/// The blocks of the extent files that are free and have no space.
#[derive(Debug)]
pub(crate) struct Holes {
    runs: FreeSpace,
    /// Files whose holes may have space after all.
    doubtful: BTreeSet<u32>,
    /// The blocks of the running job that were free.
    punching_free: u64,
    /// Those that counted as holes already.
    punching_doubtful: u64,
    /// Blocks taken during each of the last ticks, newest first.
    demand: VecDeque<u64>,
    step_blocks: u32,
    is_supported: bool,
    pause: u32,
}

/// Holes to punch: [`PunchJob::run`] it anywhere, then give it to [`super::ChunkStore::end_punch`].
pub struct PunchJob<F> {
    files: Arc<Files<F>>,
    runs: Vec<Run>,
}

impl<F: DiskFile> PunchJob<F> {
    pub(super) fn new(files: Arc<Files<F>>, runs: Vec<Run>) -> Self {
        Self { files, runs }
    }

    /// Punches the holes. They need not be durable.
    ///
    /// # Errors
    /// `Unsupported` if the file system has no holes, or any I/O error. Neither fails the store.
    pub fn run(&self) -> io::Result<()> {
        let bytes = |run: &Run| (u64::from(run.start) * BLOCK_BYTES, u64::from(run.blocks) * BLOCK_BYTES);
        let punched =
            self.runs.iter().try_for_each(|run| self.files.open(run.file)?.punch_hole(bytes(run).0, bytes(run).1));
        if punched.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unsupported) {
            // The blocks become free again, so they need space.
            self.runs.iter().try_for_each(|run| self.files.open(run.file)?.allocate_at(bytes(run).0, bytes(run).1))?;
        }
        punched
    }

    pub(super) fn runs(&self) -> impl Iterator<Item = Run> + '_ {
        self.runs.iter().copied()
    }
}

impl Holes {
    pub fn new(step_blocks: u32) -> Self {
        let demand = VecDeque::from([0]);
        Self {
            runs: FreeSpace::default(),
            doubtful: BTreeSet::new(),
            punching_free: 0,
            punching_doubtful: 0,
            demand,
            step_blocks,
            is_supported: true,
            pause: 0,
        }
    }

    /// The blocks that are holes.
    pub fn blocks(&self) -> u64 {
        self.runs.blocks() + self.punching_doubtful
    }

    /// The free blocks that the running job took.
    pub fn blocks_leaving(&self) -> u64 {
        self.punching_free
    }

    /// Adds blocks that may or may not have space.
    pub fn add_doubtful(&mut self, runs: impl IntoIterator<Item = Run>) {
        for run in runs {
            self.doubtful.insert(run.file);
            self.runs.add(run);
        }
    }

    /// Takes up to `blocks` from one file, in holes of at least `least` blocks, for the caller to allocate.
    pub fn take(&mut self, blocks: u32, least: u32) -> Vec<Run> {
        let Some(largest) = self.runs.largest().filter(|run| run.blocks >= least) else { return Vec::new() };
        let others = self.runs.of_file(largest.file).filter(|run| *run != largest && run.blocks >= least);
        let found: Vec<Run> = std::iter::once(largest).chain(others).take(RUNS_MAX).collect();
        let mut taken = Vec::new();
        let mut left = blocks;
        for run in found {
            if left < least {
                break;
            }
            taken.push(self.runs.take_from(run, left));
            left -= left.min(run.blocks);
        }
        taken
    }

    /// Records that a write took blocks.
    pub fn note_demand(&mut self, blocks: u32) {
        self.demand[0] += u64::from(blocks);
    }

    pub fn tick(&mut self) {
        self.demand.truncate(DEMAND_TICKS - 1);
        self.demand.push_front(0);
        self.pause = self.pause.saturating_sub(1);
    }

    /// The free blocks that keep their space.
    fn blocks_kept(&self) -> u64 {
        let step = u64::from(self.step_blocks);
        match self.demand.iter().sum::<u64>() {
            0 => step / 4,
            demand => step + demand,
        }
    }

    /// Chooses the runs of the next job. There are none while a job runs.
    pub fn begin_punch(&mut self, free: &mut FreeSpace) -> Vec<Run> {
        if self.pause > 0 || self.punching_free > 0 || self.punching_doubtful > 0 {
            return Vec::new();
        }
        let total = |runs: &[Run]| runs.iter().map(|run| u64::from(run.blocks)).sum();
        let runs = if self.is_supported { self.take_surplus(free) } else { Vec::new() };
        if !runs.is_empty() {
            self.punching_free = total(&runs);
            return runs;
        }
        while let Some(file) = self.doubtful.pop_first() {
            let runs = self.runs.take_file(file);
            if !runs.is_empty() {
                self.punching_doubtful = total(&runs);
                return runs;
            }
        }
        Vec::new()
    }

    /// Takes the largest free runs, but spares one for large writes.
    fn take_surplus(&self, free: &mut FreeSpace) -> Vec<Run> {
        let kept = self.blocks_kept();
        let mut left = free.blocks().saturating_sub(kept).min(u64::from(JOB_STEPS_MAX * self.step_blocks)) as u32;
        let Some(largest) = free.largest().filter(|_| left > 0) else { return Vec::new() };
        let spared = free.take_from(largest, u32::try_from(kept).unwrap_or(u32::MAX));
        let mut runs = Vec::new();
        while let Some(run) = free.largest().filter(|_| left > 0 && runs.len() < RUNS_MAX) {
            runs.push(free.take_from(run, left));
            left -= left.min(run.blocks);
        }
        free.add(spared);
        runs
    }

    /// Takes back the runs of a job, given its result.
    pub fn end_punch(&mut self, free: &mut FreeSpace, runs: impl Iterator<Item = Run>, result: &io::Result<()>) {
        self.punching_free = 0;
        self.punching_doubtful = 0;
        match result {
            Ok(()) => self.runs.give_back(runs),
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                self.is_supported = false;
                free.give_back(runs);
            }
            Err(_) => {
                self.pause = PAUSE_TICKS;
                self.add_doubtful(runs);
            }
        }
    }
}
