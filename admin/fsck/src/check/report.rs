//! The output of `fsck`: findings and skipped checks.

use anyhow::Result;
use holdfast_types::escape;
use serde::Serialize;
use std::process::ExitCode;

/// The report. Its JSON form is documented in docs/reference/monitoring.md; fields may only be added.
#[derive(Default, Serialize)]
pub(super) struct Report {
    clean: bool,
    findings: Vec<ReportedFinding>,
    /// What could not be checked, and why.
    not_checked: Vec<String>,
    /// Suspect chunks that kept changing between rechecks.
    pub unsettled: usize,
    /// Metadata servers whose tables were read.
    pub metadata_servers: u32,
    pub inodes: u64,
    pub entries: u64,
    pub groups: u32,
    pub chunks: u64,
    /// Summed over all in-sync replicas.
    pub bytes: u64,
    /// Summed over the other replicas on live nodes.
    pub other_bytes: u64,
}

#[derive(Serialize)]
struct ReportedFinding {
    /// namespace, lost, orphan-chunk, length, checksum, replicas, placement or leftover-replica.
    kind: &'static str,
    place: String,
    what: String,
}

impl Report {
    pub fn found(&mut self, kind: &'static str, place: String, what: String) {
        self.findings.push(ReportedFinding { kind, place, what });
    }

    pub fn not_checked(&mut self, what: String) {
        self.not_checked.push(what);
    }

    /// Prints the report and returns the exit status.
    pub fn end(mut self, json: bool) -> Result<ExitCode> {
        self.clean = self.findings.is_empty() && self.not_checked.is_empty();
        if json {
            println!("{}", serde_json::to_string_pretty(&self)?);
        } else {
            self.print_text();
        }
        Ok(ExitCode::from(if !self.findings.is_empty() {
            1
        } else if self.not_checked.is_empty() {
            0
        } else {
            2
        }))
    }

    fn print_text(&self) {
        for finding in &self.findings {
            println!("{}: {}: {}", finding.kind, escape::line(&finding.place), escape::line(&finding.what));
        }
        for what in &self.not_checked {
            println!("not checked: {}", escape::line(what));
        }
        if !self.findings.is_empty() {
            eprintln!("(v1/ino7 stands for inode 7 of the volume with id 1, and s2.d1 for disk 1 of storage node 2)");
        }
        if self.unsettled > 0 {
            println!(
                "{} chunks changed between all rechecks; run fsck again when they are not being written",
                self.unsettled
            );
        }
        if self.other_bytes > 0 {
            println!("{} MiB are in replicas that are not in sync", self.other_bytes.div_ceil(1 << 20));
        }
        println!(
            "{}: tables of {} metadata servers, {} inodes, {} entries; {} groups, {} chunks, {} MiB in all replicas; {} findings",
            if self.clean { "clean" } else { "NOT CLEAN" },
            self.metadata_servers,
            self.inodes,
            self.entries,
            self.groups,
            self.chunks,
            self.bytes >> 20,
            self.findings.len(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_status_reflects_findings_and_skipped_checks() {
        let code = |report: Report| format!("{:?}", report.end(true).expect("printed"));
        let of = |code: u8| format!("{:?}", ExitCode::from(code));
        assert_eq!(code(Report::default()), of(0));
        let mut partly = Report::default();
        partly.not_checked("group 3".into());
        assert_eq!(code(partly), of(2));
        let mut wrong = Report::default();
        wrong.found("replicas", "v1".into(), "differ".into());
        wrong.not_checked("group 3".into());
        assert_eq!(code(wrong), of(1));
    }
}
