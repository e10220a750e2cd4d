//! The counters of one watcher, since its last report.

use super::report::{FileReport, OperationReport, Report};
use foldhash::HashMap;
use holdfast_types::InodeId;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Limit on the files counted. When it is reached, the less busy half is dropped.
const FILES_MAX: usize = 4096;
/// In the ranking of files, a request weighs as much as this many bytes.
const REQUEST_WEIGHT: u64 = 4096;

/// An answered request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub operation: &'static str,
    /// The file that it counts for.
    pub file: Option<InodeId>,
    pub took: Duration,
    pub read_bytes: u64,
    pub written_bytes: u64,
    pub is_hit: bool,
    pub failed: bool,
}

#[derive(Debug)]
pub(super) struct Window {
    begun: Instant,
    totals: Report,
    /// With the sum of their latencies.
    operations: BTreeMap<&'static str, (OperationReport, Duration)>,
    files: HashMap<InodeId, FileReport>,
}

impl Window {
    pub fn new() -> Self {
        Self {
            begun: Instant::now(),
            totals: Report::default(),
            operations: BTreeMap::new(),
            files: HashMap::default(),
        }
    }

    pub fn add(&mut self, sample: &Sample) {
        self.totals.requests += 1;
        self.totals.cache_hits += u64::from(sample.is_hit);
        self.totals.read_bytes += sample.read_bytes;
        self.totals.written_bytes += sample.written_bytes;
        let (operation, took) = self.operations.entry(sample.operation).or_default();
        operation.requests += 1;
        operation.cache_hits += u64::from(sample.is_hit);
        operation.errors += u64::from(sample.failed);
        operation.bytes += sample.read_bytes + sample.written_bytes;
        operation.max_us = operation.max_us.max(sample.took.as_micros() as u64);
        *took += sample.took;
        let Some(inode) = sample.file else { return };
        if self.files.len() >= FILES_MAX {
            self.files = busiest(self.files.drain(), FILES_MAX / 2).into_iter().collect();
        }
        let file = self.files.entry(inode).or_insert_with(|| FileReport { inode: inode.0, ..FileReport::default() });
        file.requests += 1;
        file.read_bytes += sample.read_bytes;
        file.written_bytes += sample.written_bytes;
    }

    /// Reports the counters, with the `files` busiest files but without their paths.
    pub fn report(self, files: usize) -> Report {
        let mut operations = Vec::new();
        for (name, (report, took)) in self.operations {
            let mean_us = took.as_micros() as u64 / report.requests;
            operations.push(OperationReport { operation: name.into(), mean_us, ..report });
        }
        operations.sort_by_key(|operation| Reverse(operation.requests));
        let files = busiest(self.files.into_iter(), files).into_iter().map(|(_, file)| file).collect();
        Report { seconds: self.begun.elapsed().as_secs_f64(), operations, files: Some(files), ..self.totals }
    }
}

fn busiest(files: impl Iterator<Item = (InodeId, FileReport)>, count: usize) -> Vec<(InodeId, FileReport)> {
    let mut files: Vec<_> = files.collect();
    files.sort_unstable_by_key(|(inode, file)| {
        (Reverse(file.read_bytes + file.written_bytes + file.requests * REQUEST_WEIGHT), *inode)
    });
    files.truncate(count);
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_file_stays_first_among_many_and_totals_are_exact() {
        let write = |inode, written_bytes, micros| Sample {
            operation: "write",
            file: Some(InodeId(inode)),
            took: Duration::from_micros(micros),
            read_bytes: 0,
            written_bytes,
            is_hit: inode != 5000,
            failed: false,
        };
        let mut window = Window::new();
        window.add(&write(5000, 1 << 20, 10_010));
        for inode in 10_001..20_000 {
            window.add(&write(inode, 1, 10));
        }
        assert!(window.files.len() <= FILES_MAX);
        let report = window.report(2);
        assert_eq!((report.requests, report.cache_hits, report.written_bytes), (10_000, 9999, (1 << 20) + 9999));
        assert_eq!((report.operations[0].mean_us, report.operations[0].max_us), (11, 10_010));
        let files = report.files.expect("listed");
        assert_eq!((files.len(), files[0].inode, files[0].written_bytes), (2, 5000, 1 << 20));
    }
}
