//! The memory, descriptors and disk space of the processes that keep running. The workload's data is bounded, so
//! whatever keeps growing is a leak.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, Result};

use super::faults::servers_of;
use crate::Cluster;
use crate::process::Process;

const MIB: f64 = (1 << 20) as f64;
/// A figure has grown if it has risen by this share, and by its [`Resource::noise`].
const GROWN_SHARE: f64 = 0.25;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Resource {
    Memory,
    Descriptors,
    Disk,
}

impl Resource {
    fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory, MiB",
            Self::Descriptors => "descriptors",
            Self::Disk => "disk, MiB",
        }
    }

    /// By eye: what a cache, the connections of a recovery, or a log before its next cut may add.
    fn noise(self) -> f64 {
        match self {
            Self::Memory => 16.0,
            Self::Descriptors => 8.0,
            Self::Disk => 64.0,
        }
    }
}

/// The samples of each process, oldest first.
#[derive(Debug, Default)]
pub(super) struct Growth(BTreeMap<(Resource, String), Vec<f64>>);

/// The means of the first and of the last third of the samples.
fn ends(samples: &[f64]) -> (f64, f64) {
    let third = samples.len().div_ceil(3);
    let mean = |part: &[f64]| part.iter().sum::<f64>() / third as f64;
    (mean(&samples[..third]), mean(&samples[samples.len() - third..]))
}

fn has_grown(resource: Resource, samples: &[f64]) -> bool {
    let (first, last) = ends(samples);
    last - first > resource.noise().max(first * GROWN_SHARE)
}

impl Growth {
    /// Samples the mounts, and the servers of one host.
    pub(super) fn sample(&mut self, cluster: &mut Cluster, mounts: &[usize], host: u64) -> Result<()> {
        for name in servers_of(host) {
            self.sample_process(cluster.server(&name)?)?;
            let disk = rustix::fs::statvfs(cluster.folder().join("cluster").join(&name))?;
            self.add(Resource::Disk, &name, ((disk.f_blocks - disk.f_bfree) * disk.f_frsize) as f64 / MIB);
        }
        mounts.iter().try_for_each(|mount| self.sample_process(cluster.mounted(*mount).process()))
    }

    fn sample_process(&mut self, process: &Process) -> Result<()> {
        let (mut kib, mut descriptors) = (0, 0);
        for pid in process.family()? {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
            let resident = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
            kib += resident.with_context(|| format!("{} has ended", process.name()))?.parse::<u64>()?;
            descriptors += std::fs::read_dir(format!("/proc/{pid}/fd"))?.count();
        }
        self.add(Resource::Memory, process.name(), (kib << 10) as f64 / MIB);
        self.add(Resource::Descriptors, process.name(), descriptors as f64);
        Ok(())
    }

    fn add(&mut self, resource: Resource, name: &str, value: f64) {
        self.0.entry((resource, name.into())).or_default().push(value);
    }

    pub(super) fn is_flat(&self) -> bool {
        !self.0.iter().any(|((resource, _), samples)| has_grown(*resource, samples))
    }
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.0.values().next().map_or(0, Vec::len);
        writeln!(f, "{:<26} {:>11} {:>11}", format!("growth in {count} samples"), "first third", "last third")?;
        for ((resource, name), samples) in &self.0 {
            let (first, last) = ends(samples);
            let verdict = if has_grown(*resource, samples) { "  GROWS" } else { "" };
            writeln!(f, "  {:<12} {name:<11} {first:>11.0} {last:>11.0}{verdict}", resource.name())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_steady_rise_is_growth_but_a_spike_is_not() {
        assert!(has_grown(Resource::Descriptors, &[20.0, 23.0, 26.0, 29.0, 32.0, 35.0]));
        assert!(!has_grown(Resource::Descriptors, &[20.0, 20.0, 90.0, 90.0, 21.0, 22.0]));
        assert!(!has_grown(Resource::Memory, &[400.0, 410.0, 420.0]), "a twentieth");
    }
}
