//! Findings about scheduled snapshots and backups. A task has at most one: a failure explains its delay.

use super::code::Code;
use super::observation::Observation;
use holdfast_types::readable;
use holdfast_wire::health::{Finding, volume_subject};
use holdfast_wire::scheduler::{Task, TaskStatus};

pub(super) fn findings(seen: &Observation) -> Vec<Finding> {
    seen.tasks.iter().filter_map(|status| of_task(status, seen.certificates.is_some())).collect()
}

fn of_task(status: &TaskStatus, can_sign: bool) -> Option<Finding> {
    let target = status.target.as_deref().unwrap_or_default();
    let (subject, task) = match status.task {
        Task::Snapshot | Task::Backup => (volume_subject(&status.name), status.task.to_string()),
        Task::Verification => (format!("backup target {target}"), status.task.to_string()),
        Task::MetadataBackup => (format!("the metadata to target {target}"), Task::Backup.to_string()),
    };
    let (failed, overdue) = match status.task {
        Task::Snapshot => (Code::SnapshotFailed, Code::SnapshotOverdue),
        Task::Backup | Task::Verification | Task::MetadataBackup => (Code::BackupFailed, Code::BackupOverdue),
    };
    let last = match status.last_success {
        Some(_) => format!("the last one is {} old", readable::seconds(status.age_ms / 1000)),
        None => "there is none yet".into(),
    };
    let retried = "Remove the cause. The cluster tries again by itself; see: holdfast admin schedule list";
    let (code, summary, action) = match (&status.error, status.overdue_ms) {
        (Some(error), _) if status.failures == 0 => {
            (failed, format!("old {task}s of {subject} cannot be pruned: {error}"), retried)
        }
        (Some(error), _) => {
            (failed, format!("the scheduled {task} of {subject} has failed, and {last}: {error}"), retried)
        }
        (None, late_ms) => {
            let late = readable::seconds(late_ms? / 1000);
            let action = if can_sign {
                "Read the log of the leading metadata server. If runs only take long, choose a longer interval."
            } else {
                "The scheduler needs a certificate. Give the metadata servers the signing key: holdfast admin ca import"
            };
            (overdue, format!("the scheduled {task} of {subject} is {late} late, and {last}"), action)
        }
    };
    Some(code.finding(subject, summary, action))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::VolumeId;

    #[test]
    fn a_task_is_a_finding_if_it_has_failed_or_is_overdue() {
        let fine = TaskStatus {
            volume: VolumeId(1),
            name: "db".into(),
            task: Task::Backup,
            rules: "daily=1".into(),
            target: None,
            last_success: None,
            age_ms: 0,
            next_ms: None,
            overdue_ms: None,
            failures: 0,
            error: None,
        };
        assert_eq!(of_task(&fine, true), None);
        let late = TaskStatus { overdue_ms: Some(45_000), ..fine };
        let finding = of_task(&late, false).unwrap();
        assert!(
            finding.code == "backup_overdue" && finding.summary.contains("45 s late") && finding.action.contains("key")
        );
        let failed = TaskStatus { task: Task::Snapshot, failures: 1, error: Some("a mount is silent".into()), ..late };
        let finding = of_task(&failed, true).unwrap();
        assert!(finding.code == "snapshot_failed" && finding.summary.ends_with("a mount is silent"), "{finding:?}");
    }
}
