//! Findings about what a metadata restore has left to do.

use super::code::Code;
use super::observation::Observation;
use holdfast_wire::health::{Finding, volume_subject};

/// The most lost files that are counted in a volume. Each assessment reads their rows.
pub(crate) const LOST_COUNTED_MAX: usize = 100;

pub(super) fn findings(seen: &Observation) -> Vec<Finding> {
    let is_standby = |volume: &str| seen.standbys.iter().any(|standby| standby.name == volume);
    let lost = seen.lost_files.iter().map(|(volume, count)| files_lost(volume, *count, is_standby(volume)));
    lost.chain((seen.uncompared > 0).then(|| uncompared(seen.uncompared))).collect()
}

fn files_lost(volume: &str, count: u64, is_standby: bool) -> Finding {
    let subject = volume_subject(volume);
    let files = match count {
        1 => "1 file".into(),
        _ if count >= LOST_COUNTED_MAX as u64 => format!("{count} or more files"),
        _ => format!("{count} files"),
    };
    let summary = format!("{subject} has {files} whose data was gone when the metadata was restored");
    let remedy = match is_standby {
        true => "Delete this standby and create it again, or promote it and then remove each file",
        false => "Remove each file, replace it from a backup, or truncate it",
    };
    let action = format!("{remedy}. To list them: holdfast admin fsck");
    Code::FilesLost.finding(subject, summary, action)
}

fn uncompared(groups: usize) -> Finding {
    let summary = format!("{groups} groups are not compared with the restored metadata yet");
    let action =
        "They serve by themselves once that is done. If this lasts, follow the findings about their storage nodes.";
    Code::GroupsNeedRecovery.finding("uncompared groups", summary, action)
}
