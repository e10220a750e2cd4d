//! Findings about the encryption of data directories, from the servers' own reports.
//!
//! Invariant: a server with a locked directory gets no advice to replace it or its disk, because its data is intact.

use super::code::Code;
use super::hosts::LACKS_HOST;
use super::observation::{Observation, disk_subject};
use holdfast_wire::admin::ServerPlace;
use holdfast_wire::authority::Holder;
use holdfast_wire::encryption::{Directories, Directory, Fingerprint, Protection};
use holdfast_wire::health::{Finding, Severity};

/// The action for a server that is down because a directory is locked.
pub const KEY_FIRST: &str = "Follow the finding about its key. It then starts by itself.";

pub(super) fn findings(seen: &Observation) -> Vec<Finding> {
    let has_left = |report: &Directories| match report.server {
        Holder::Storage(id) => seen.status.storage_gone.contains(&id),
        Holder::Metadata(id) => !seen.status.metadata.iter().any(|it| it.id == id && it.place != ServerPlace::Gone),
        Holder::Client(_) | Holder::Admin(_) => true,
    };
    // A new storage node that waits for its key has not registered yet.
    let reports = seen.directories.iter().filter(|report| !has_left(report));
    reports.flat_map(|report| of_directories(report, seen.is_encrypted)).collect()
}

/// The subject of a finding about a directory.
pub fn directory_subject(server: Holder, directory: &Directory) -> String {
    match (server, directory.disk) {
        (Holder::Storage(node), Some(disk)) => disk_subject(node, disk),
        _ => server.to_string(),
    }
}

/// The findings about one server's directories, in a cluster that `is_encrypted` or not.
pub fn of_directories(report: &Directories, is_encrypted: bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    for directory in &report.directories {
        let subject = directory_subject(report.server, directory);
        let mut add = |code: Code, what: String, action: &str| {
            findings.push(code.finding(&subject, format!("{subject} {what}"), action));
        };
        let problem = directory.problem.as_ref().map(|problem| format!(": {problem}")).unwrap_or_default();
        if directory.is_locked {
            let action = "Supply that key; the server tries again by itself. Do not replace, empty or restore it.";
            add(Code::DirectoryLocked, format!("is locked{problem}"), action);
        } else if report.lacks_key_of(directory) {
            let found = match &report.source_error {
                Some(error) => error.clone(),
                None => format!("its source supplies {}", Fingerprint::any_of(&report.supplied)),
            };
            let action = "Do not restart its server or its host. Put that key back. If it is lost, put a new key in its \
                          place, and run: holdfast admin disk-key rotate";
            add(
                Code::DiskKeyLost,
                format!("needs the key {}, but {found}", Fingerprint::any_of(&directory.keys)),
                action,
            );
        }
        if is_encrypted && directory.protection == Protection::Plain {
            let action =
                "Give its server a disk key, which converts the directory. If its storage encrypts, declare that.";
            add(Code::DirectoryPlain, format!("is not encrypted{problem}"), action);
        }
        if directory.is_beside_key {
            let action = "Keep the key on another device, or fetch it with a key command. Then rotate it.";
            add(Code::DiskKeyExposed, "is on the same device as its key file".into(), action);
        }
    }
    findings
}

/// Says which plain directories the leader keeps empty. Such a disk counts as failed, but needs no replacement.
pub(super) fn note_refusals(findings: &mut Vec<Finding>, seen: &Observation) {
    let disks =
        seen.refused_as_plain.iter().flat_map(|(node, disks)| disks.iter().map(|disk| disk_subject(*node, *disk)));
    let joining = seen.status.metadata.iter().filter(|server| matches!(server.place, ServerPlace::Joining { .. }));
    let joining = joining.map(|server| Holder::Metadata(server.id).to_string());
    let is_plain =
        |subject: &String| findings.iter().any(|it| Code::DirectoryPlain.matches(it) && it.subject == *subject);
    for subject in disks.chain(joining.filter(is_plain)).collect::<Vec<_>>() {
        let is_explained = |it: &Finding| Code::DiskFailed.matches(it) || Code::DirectoryPlain.matches(it);
        findings.retain(|finding| !(is_explained(finding) && finding.subject == subject));
        let summary = format!("{subject} is new and not encrypted, so this encrypted cluster stores nothing on it");
        let action = "Restart its server with a disk key. If its storage encrypts, declare that.";
        findings.push(Finding {
            severity: Severity::Degraded,
            effect: "The cluster goes without it, and may lack a replica or a vote.".into(),
            ..Code::DirectoryPlain.finding(subject, summary, action)
        });
    }
}

/// Withdraws the advice about failures that a locked directory explains.
pub fn note_locks(findings: &mut Vec<Finding>) {
    let locked = findings.iter().filter(|finding| Code::DirectoryLocked.matches(finding));
    let locked: Vec<String> = locked.map(|finding| finding.subject.clone()).collect();
    let is_about_disk = |finding: &Finding| Code::DiskFailed.matches(finding) || Code::DiskEmpty.matches(finding);
    findings.retain(|finding| !(is_about_disk(finding) && locked.contains(&finding.subject)));
    let has_locked_server = locked.iter().any(|subject| !subject.starts_with("disk "));
    let has_locked_disk = locked.iter().any(|subject| subject.starts_with("disk "));
    for finding in findings {
        let of_server = format!(" of {}", finding.subject);
        match Code::named(&finding.code) {
            Some(Code::NodeDown | Code::MetadataServerDown)
                if locked.iter().any(|subject| *subject == finding.subject || subject.ends_with(&of_server)) =>
            {
                finding.action = KEY_FIRST.into();
            }
            Some(Code::NoQuorum | Code::ShardUnavailable) if has_locked_server => {
                finding.action = "First follow the findings about locked directories. Their data is intact.".into();
            }
            Some(Code::GroupsNeedRecovery) if has_locked_disk => {
                finding.action = "First follow the findings about locked disks, which may have this data.".into();
            }
            Some(_) | None => {}
        }
    }
}

/// Warns that a silent server may be locked. It cannot report that once its first certificate has expired, if the renewed
/// one is in the locked directory.
pub(super) fn note_keys(findings: &mut [Finding], reports: &[Directories]) {
    let is_down = |finding: &Finding| Code::NodeDown.matches(finding) || Code::MetadataServerDown.matches(finding);
    for finding in findings.iter_mut().filter(|finding| is_down(finding) && finding.action != KEY_FIRST) {
        let own = reports.iter().filter(|report| report.server.to_string() == finding.subject);
        if let Some(directory) = own.flat_map(|report| &report.directories).find(|it| !it.keys.is_empty()) {
            let keys = Fingerprint::any_of(&directory.keys);
            finding.effect += &format!(" If its log says that it waits for the disk key {keys}, its data is intact.");
        }
    }
}

/// Names the likeliest reason why a cluster that is being converted lacks a voter.
pub(super) fn note_plain_hosts(findings: &mut [Finding]) {
    if !findings.iter().any(|finding| Code::DirectoryPlain.matches(finding)) {
        return;
    }
    let has_enough_hosts = |finding: &Finding| !finding.action.starts_with(LACKS_HOST);
    for finding in findings.iter_mut().filter(|it| Code::VotersMissing.matches(it) && has_enough_hosts(it)) {
        let first = "A host without a disk key starts no new metadata server, so first convert the plain hosts";
        finding.action = format!("{first}. {}", finding.action);
    }
}
