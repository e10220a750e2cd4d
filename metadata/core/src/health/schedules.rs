//! Findings about scheduled snapshots and backups. A task has at most one: a failure explains its delay.
//!
//! These are warnings, as in release 0.2.0, whose upgrade waits for a healthy cluster after each restart. A target that
//! has lost its repository has a worse finding as well, because the backups that were already made are in doubt.

use super::code::Code;
use super::observation::Observation;
use holdfast_types::readable;
use holdfast_wire::health::{Finding, volume_subject};
use holdfast_wire::scheduler::{Task, TaskStatus};

pub(super) fn findings(seen: &Observation) -> Vec<Finding> {
    let of_tasks = seen.tasks.iter().filter_map(|status| of_task(status, seen.certificates.is_some()));
    of_tasks.chain(seen.tasks.iter().filter_map(of_target)).collect()
}

fn of_target(status: &TaskStatus) -> Option<Finding> {
    if !status.is_repository_missing() {
        return None;
    }
    let subject = format!("backup target {}", status.target.as_ref()?);
    let summary = format!("{subject} no longer holds its repository");
    let action = "Mount its disk on every metadata server. If the repository is gone for good, set the target again with \
                  --new-repository; see: holdfast admin schedule target list";
    Some(Code::BackupRepositoryMissing.finding(subject, summary, action))
}

fn of_task(status: &TaskStatus, can_sign: bool) -> Option<Finding> {
    let target = status.target.as_deref().unwrap_or_default();
    let (subject, task) = match status.task {
        Task::Snapshot | Task::Backup | Task::Follow => (volume_subject(&status.name), status.task.to_string()),
        Task::Verification => (format!("backup target {target}"), status.task.to_string()),
        Task::MetadataBackup => (format!("the metadata to target {target}"), Task::Backup.to_string()),
    };
    if let Some((sides, command)) = status.held() {
        let summary = format!("old backups of {subject} are kept: {sides}");
        let action = format!("Restore or extract what you need of them. Then let them expire: {command}");
        return Some(Code::BackupHeld.finding(subject, summary, action));
    }
    let (failed, overdue) = match status.task {
        Task::Snapshot => (Code::SnapshotFailed, Code::SnapshotOverdue),
        Task::Backup | Task::Verification | Task::MetadataBackup => (Code::BackupFailed, Code::BackupOverdue),
        Task::Follow => (Code::StandbyFailed, Code::StandbyBehind),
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
