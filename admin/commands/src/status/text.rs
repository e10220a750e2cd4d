//! The text of `holdfast status`.

use super::report::{FindingReport, Report, ShardReport};
use crate::disk_key::DirectoryReport;
use crate::hosts::HostColumn;
use crate::pools;
use holdfast_types::escape::quote;
use holdfast_types::{escape, readable};
use holdfast_wire::health::Severity;
use std::collections::BTreeMap;

/// Findings shown per code, and sessions shown, so that the headline stays on the screen.
const FINDINGS_SHOWN: usize = 5;
const SESSIONS_SHOWN: usize = 20;

/// Formats a report, without a final newline. `cluster_file` is given if other commands would not find it by themselves.
pub(super) fn format(report: &Report, cluster_file: Option<&str>) -> String {
    let mut lines = vec![headline(report)];
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for finding in &report.findings {
        let count = counts.entry(&finding.code).or_default();
        *count += 1;
        if *count <= FINDINGS_SHOWN {
            lines.extend(finding_lines(finding));
        }
    }
    let hidden = counts.iter().filter(|(_, count)| **count > FINDINGS_SHOWN);
    lines.extend(
        hidden.map(|(code, count)| format!("  and {} more of {code}; --json lists them", count - FINDINGS_SHOWN)),
    );
    let needs_action = |finding: &FindingReport| finding.severity > Severity::Notice;
    if let Some(path) = cluster_file.filter(|_| report.findings.iter().any(needs_action)) {
        lines.push(format!("  Before further commands, run: export HOLDFAST_CLUSTER={}", quote(path)));
    }
    let of_servers = report.metadata.iter().map(|server| server.host.as_deref());
    let column = HostColumn::of(of_servers.chain(report.storage.iter().map(|node| node.host.as_deref())));
    lines.push("metadata".into());
    for server in &report.metadata {
        let pid = server.pid.map_or("-".to_owned(), |pid| pid.to_string());
        let id = server.id;
        let host = column.cell(server.host.as_deref());
        let address = &server.address;
        let state = server.state;
        let role = server.role;
        lines.push(format!("  {id:>3}  {host}{address:<22} pid {pid:<8} {state:<12} {role}"));
    }
    lines.extend((!report.shards.is_empty()).then(|| "shards".into()));
    lines.extend(report.shards.iter().map(shard_line));
    lines.extend(
        leader_lines(report, column).unwrap_or_else(|| {
            ["storage", "pool", "groups", "sessions"].map(|part| format!("{part:<9} unknown")).into()
        }),
    );
    lines.iter().map(|line| escape::line(line)).collect::<Vec<_>>().join("\n")
}

fn shard_line(shard: &ShardReport) -> String {
    let ShardReport { id, volumes, inodes, .. } = shard;
    let servers = shard.servers.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
    let leader = shard.leader.map_or("no leader".into(), |id| format!("leader {id}"));
    let closed = if shard.takes_volumes { "" } else { "; takes no new volumes" };
    format!("  {id:>3}  servers {servers}; {leader}; {volumes} volumes, {inodes} inodes{closed}")
}

/// The first line, which is all that some people read.
fn headline(report: &Report) -> String {
    let state: &str = report.state.into();
    match (report.healthy, report.backups_failing == Some(true)) {
        (false, true) => format!("NOT HEALTHY: {state}, and BACKUPS ARE FAILING"),
        (false, false) => format!("NOT HEALTHY: {state}"),
        (true, true) => "BACKUPS ARE FAILING; the cluster serves normally".into(),
        (true, false) => state.into(),
    }
}

/// A notice takes one line. Anything worse also shows its start, its effect and what to do. The commands follow.
pub fn finding_lines(finding: &FindingReport) -> Vec<String> {
    let mut lines = description(finding);
    // Nothing follows a command on its line, so that it is easy to copy.
    lines.extend(finding.steps.iter().map(|step| format!("              {}: {}", step.purpose, step.command)));
    lines
}

fn description(finding: &FindingReport) -> Vec<String> {
    let FindingReport { code, summary, effect, advice, .. } = finding;
    if finding.severity == Severity::Notice {
        return vec![format!("  - {summary}. {advice} [{code}]")];
    }
    let since = finding.since.as_ref().zip(finding.age_seconds);
    let since = since.map_or("unknown".into(), |(time, age)| format!("{time} ({} ago)", readable::seconds(age)));
    let first = if finding.severity == Severity::Warning { "- warning:" } else { "!" };
    vec![
        format!("  {first} {summary} [{code}]"),
        format!("      since   {since}"),
        format!("      effect  {effect}"),
        format!("      next    {advice}"),
    ]
}

/// The lines for what only a leader knows.
fn leader_lines(report: &Report, column: HostColumn) -> Option<Vec<String>> {
    let groups = &report.groups;
    let sessions = report.sessions?;
    let mut lines = vec!["storage".to_owned()];
    lines.extend(report.storage.iter().map(|node| node.line(column)));
    let named = pools::lines(&report.pools);
    lines.extend(if named.is_empty() { vec![format!("pool      {}", pools::space(report.pool))] } else { named });
    lines.extend(report.deleted.as_ref().and_then(|deleted| deleted.line()));
    lines.push(format!(
        "groups    {} in all, {} degraded, {} waiting",
        groups.total?, groups.degraded?, groups.waiting?
    ));
    lines.extend(DirectoryReport::lines(&report.directories));
    lines.push(format!("version   {}", report.upgrade.as_ref()?.summary()));
    if let Some(standbys) = report.standbys.as_ref().filter(|all| !all.is_empty()) {
        lines.push(format!("standbys  {}", standbys.len()));
        lines.extend(standbys.iter().map(|standby| standby.line()));
    }
    lines.push(format!("sessions  {sessions}"));
    for session in report.session_list.iter().take(SESSIONS_SHOWN) {
        lines.push(format!("  {:>3}  {} on {} pid {}", session.id, session.mount_point, session.host, session.pid));
    }
    if sessions > SESSIONS_SHOWN {
        lines.push(format!("  and {} more: holdfast sessions", sessions - SESSIONS_SHOWN));
    }
    Some(lines)
}
