//! `holdfast admin scrub`: reports each group's last scrub, its findings, and the progress of a running scrub.

use crate::common::{SERVER_TIMEOUT, ask_map};
use crate::progress::Progress;
use anyhow::Result;
use holdfast_client::Cluster;
use holdfast_types::{GroupId, NodeId, readable};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, GroupScrub};
use holdfast_wire::group::ScrubResult;
use serde::Serialize;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Polling interval for the nodes' progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// `--now` stops waiting after this many consecutive polls in which a primary did not answer.
const MISSED_POLLS_MAX: u32 = 60;
/// The most polls that wait for a group's new primary to learn of its view.
const MOVE_POLLS_MAX: u32 = 10;

/// The report. Its JSON form is documented in docs/reference/monitoring.md; fields may only be added.
#[derive(Default, Serialize)]
struct Report {
    /// Every group was scrubbed at least once, and all damage found is repaired.
    clean: bool,
    groups: Vec<Group>,
    /// Storage nodes that did not answer, and groups whose primary did not answer.
    not_asked: Vec<String>,
    total: ScrubResult,
}

#[derive(Serialize)]
struct Group {
    group: u32,
    /// The group's primary.
    node: u64,
    /// Seconds since the last scrub ended; null: never.
    ended_ago_seconds: Option<u64>,
    #[serde(flatten)]
    result: ScrubResult,
    running: bool,
    /// Seconds until the next scrub; 0 if it is queued.
    due_in_seconds: u64,
}

/// Prints the scrub status. With `now`, first scrubs all groups and waits for that. Exits with 0 if all is clean, 1 if
/// damage remains unrepaired, and 2 if a node is unreachable.
pub async fn run(cluster: &Cluster, json: bool, now: bool) -> Result<ExitCode> {
    let started = Instant::now();
    if now {
        ask(cluster, &AdminRequest::ScrubNow).await?;
        wait(cluster, started).await?;
    }
    let report = report(cluster).await?;
    if json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        report.print_text();
    }
    let damaged = report.groups.iter().any(|group| !group.result.is_clean());
    Ok(ExitCode::from(if damaged { 1 } else { u8::from(!report.not_asked.is_empty()) * 2 }))
}

/// Asks for the status. If every node answers and a group is still missing, its primary has just moved.
async fn report(cluster: &Cluster) -> Result<Report> {
    let mut polls = 0;
    loop {
        let (scrubs, unanswered, groups) = ask(cluster, &AdminRequest::ScrubStatus).await?;
        polls += 1;
        if scrubs.len() == groups.len() || !unanswered.is_empty() || polls == MOVE_POLLS_MAX {
            return Ok(Report::of(scrubs, unanswered, groups));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

type Scrubs = BTreeMap<GroupId, (NodeId, GroupScrub)>;

/// Returns each primary's scrub status, the nodes that did not answer, and all groups.
async fn ask(cluster: &Cluster, request: &AdminRequest) -> Result<(Scrubs, Vec<String>, Vec<GroupId>)> {
    let map = ask_map(cluster).await?;
    let mut scrubs = Scrubs::new();
    let mut unanswered = Vec::new();
    for (node, record) in &map.nodes {
        match cluster.ask_storage(*node, &record.address, request.clone(), SERVER_TIMEOUT).await {
            Some(AdminAnswer::Scrubs(found)) => {
                // Two nodes may briefly both act as a group's primary. The map decides.
                let leads = |scrub: &GroupScrub| map.view(scrub.group).is_some_and(|view| view.primary.node == *node);
                scrubs.extend(found.into_iter().filter(leads).map(|scrub| (scrub.group, (*node, scrub))));
            }
            Some(AdminAnswer::Refused(reason)) => unanswered.push(format!("storage node {}: {reason}", node.0)),
            Some(other) => unanswered.push(format!("storage node {} sent an unexpected response: {other:?}", node.0)),
            None => unanswered.push(format!("storage node {} at {} does not answer", node.0, record.address)),
        }
    }
    Ok((scrubs, unanswered, map.placed_groups().collect()))
}

/// Waits until every group has completed a scrub, and prints the progress.
async fn wait(cluster: &Cluster, started: Instant) -> Result<()> {
    let progress = Progress::new("scrub, groups");
    let mut missed_polls = 0;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (scrubs, _, groups) = ask(cluster, &AdminRequest::ScrubStatus).await?;
        let groups = groups.len();
        let elapsed = started.elapsed().as_secs();
        let ended = |scrub: &GroupScrub| {
            scrub.running.is_none() && scrub.due > 0 && scrub.last.is_some_and(|(ago, _)| ago <= elapsed)
        };
        let done: Vec<_> = scrubs.values().filter(|(_, scrub)| ended(scrub)).collect();
        let counted = done.iter().filter_map(|(_, scrub)| scrub.last.map(|(_, result)| result));
        let in_progress = scrubs.values().filter_map(|(_, scrub)| scrub.running);
        let total = counted.chain(in_progress).fold(ScrubResult::default(), sum);
        let found = format!("{} MiB read, {} bad blocks, {} repaired", total.bytes >> 20, total.bad, total.repaired);
        progress.describe(found.clone(), None);
        progress.at(0, done.len() as u64, groups as u64);
        missed_polls = if scrubs.len() == groups { 0 } else { missed_polls + 1 };
        if done.len() == groups || missed_polls > MISSED_POLLS_MAX {
            drop(progress);
            eprintln!("scrub: {} of {groups} groups, {found}", done.len());
            return Ok(());
        }
    }
}

fn sum(a: ScrubResult, b: ScrubResult) -> ScrubResult {
    ScrubResult {
        chunks: a.chunks + b.chunks,
        bytes: a.bytes + b.bytes,
        bad: a.bad + b.bad,
        repaired: a.repaired + b.repaired,
        different: a.different + b.different,
        equalized: a.equalized + b.equalized,
    }
}

impl Report {
    fn of(scrubs: Scrubs, unanswered: Vec<String>, groups: Vec<GroupId>) -> Self {
        let mut report = Self { not_asked: unanswered, ..Self::default() };
        for group in groups.into_iter().filter(|group| !scrubs.contains_key(group)) {
            report.not_asked.push(format!("group {}: no primary answers", group.0));
        }
        for (group, (node, scrub)) in scrubs {
            let result = scrub.last.map(|(_, result)| result).unwrap_or_default();
            report.total = sum(report.total, result);
            report.groups.push(Group {
                group: group.0,
                node: node.0,
                ended_ago_seconds: scrub.last.map(|(ago, _)| ago),
                result,
                running: scrub.running.is_some(),
                due_in_seconds: scrub.due,
            });
        }
        let healthy = |group: &Group| group.ended_ago_seconds.is_some() && group.result.is_clean();
        report.clean = report.not_asked.is_empty() && report.groups.iter().all(healthy);
        report
    }

    fn print_text(&self) {
        for group in &self.groups {
            let ScrubResult { chunks, bytes, bad, repaired, different, equalized } = group.result;
            let when = group.ended_ago_seconds.map_or("never".into(), |ago| format!("{} ago", readable::seconds(ago)));
            let next =
                if group.running { "now".into() } else { format!("in {}", readable::seconds(group.due_in_seconds)) };
            println!(
                "group {}: last {when}, next {next}; {chunks} chunks, {} MiB, {bad} bad blocks, {repaired} repaired, \
                 {different} differences, {equalized} settled",
                group.group,
                bytes >> 20
            );
        }
        for what in &self.not_asked {
            println!("not queried: {what}");
        }
        let never = self.groups.iter().filter(|group| group.ended_ago_seconds.is_none()).count();
        let left = self.groups.iter().filter(|group| !group.result.is_clean()).count();
        println!(
            "{} groups, {never} never scrubbed, {left} with unrepaired damage; {} bad blocks found, {} repaired",
            self.groups.len(),
            self.total.bad,
            self.total.repaired
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lists_unrepaired_damage_and_unreachable_primaries() {
        let result = ScrubResult { bad: 3, repaired: 2, ..ScrubResult::default() };
        let scrub = |group, last| {
            (GroupId(group), (NodeId(1), GroupScrub { group: GroupId(group), last, running: None, due: 5 }))
        };
        let report =
            Report::of([scrub(0, Some((9, result))), scrub(1, None)].into(), Vec::new(), (0..3).map(GroupId).collect());
        assert_eq!(report.not_asked, ["group 2: no primary answers"]);
        assert_eq!((report.total.bad, report.clean, report.groups.len()), (3, false, 2));
        let healthy = Report::of([scrub(0, Some((9, ScrubResult::default())))].into(), Vec::new(), vec![GroupId(0)]);
        assert!(healthy.clean);
        assert!(!Report::of([scrub(0, None)].into(), Vec::new(), vec![GroupId(0)]).clean, "never scrubbed");
    }
}
