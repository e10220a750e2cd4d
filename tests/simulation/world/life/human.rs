//! The person on call. They read the status as `holdfast admin status` puts it together, and do only what its texts
//! say. Beyond that, they know only which hosts are gone for good.
//!
//! A remedy that is missing or does not work therefore leaves the cluster stuck, and the run fails.

use super::hosts::{SPARE, address_of};
use super::{pool, pools, returns};
use crate::replicas::list;
use crate::slots::{shard_of, slot_of, successor_of};
use crate::snapshots::hands::Hands;
use crate::{Phase, Sim};
use holdfast_metadata_core::health::{Code, Probe, node_subject, of_probes, server_subject, shard_subject};
use holdfast_sim::WorldTime;
use holdfast_types::{NodeId, ServerId, ShardId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ServerPlace, ServerRecord, StoragePlace};
use holdfast_wire::evidence::Risk;
use holdfast_wire::health::{CLUSTER, Finding, Health, State};
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::shards::NewServer;
use std::time::Duration;

/// Attempts at a request, after which the person reads the status again.
const ATTEMPTS: u64 = 6;
/// The status may call an ailing cluster healthy for this long. It is several times what noticing a fault takes.
const NOTICED_WITHIN: Duration = Duration::from_secs(15);
/// Some people let a cluster without a leader wait for this long, so that it can resume by itself.
const PATIENCE: Duration = Duration::from_secs(45);
/// The person gives up data only when every host that can return has been up for this long.
const HOPE: Duration = Duration::from_secs(20);

/// Reads the status every few seconds and follows it, until the life is over.
pub(crate) async fn watch(mut hands: Hands) -> Result<(), String> {
    let (mut servers, mut unnoticed) = (founders(), None::<(String, WorldTime)>);
    let (patience, mut had_leader) = (*hands.prng.pick(&[Duration::ZERO, PATIENCE]), WorldTime(0));
    while !hands.album().is_over {
        hands.sleep(500, 3_000).await;
        let findings = status(&mut hands, &mut servers).await;
        let (ailment, now) = hands.with(|sim| (sim.ailment(), sim.world.now())).await;
        unnoticed = match (ailment.filter(|_| State::of(&findings) == State::Healthy), unnoticed) {
            (Some(ailment), Some((earlier, since))) if ailment == earlier => Some((ailment, since)),
            (ailment, _) => ailment.map(|ailment| (ailment, now)),
        };
        if let Some((ailment, since)) = unnoticed.as_ref().filter(|(_, since)| now.since(*since) > NOTICED_WITHIN) {
            return Err(format!("the status has been healthy since {since}, although {ailment}"));
        }
        returns::require_no_false_comfort(&hands, &findings).await?;
        if hands.with(|sim| sim.leader_of(0).is_some()).await {
            had_leader = now;
        }
        // Once a change is complete, the operator may begin another.
        let voters: Vec<_> = servers.iter().filter(|one| one.place == ServerPlace::Voter).map(|one| one.id).collect();
        hands.with(move |sim| sim.hosts.retired.retain(|old| !voters.contains(&successor_of(*old)))).await;
        let is_impatient = now.since(had_leader) >= patience;
        for finding in &findings {
            mend_servers(&mut hands, finding, is_impatient).await;
            mend_storage(&mut hands, finding).await;
        }
        hands.album().findings = findings;
    }
    Ok(())
}

/// The metadata servers in the cluster file.
pub(super) fn founders() -> Vec<ServerRecord> {
    (1..=3).map(ServerId).map(|id| ServerRecord { id, address: address_of(id), place: ServerPlace::Voter }).collect()
}

/// The findings of the leader and of each server. Updates the list of servers, if there is a leader.
pub(super) async fn status(hands: &mut Hands, servers: &mut Vec<ServerRecord>) -> Vec<Finding> {
    pool::report_empty_disk(hands).await;
    let (mut findings, mut no_leader) = (Vec::new(), Some("no leader answers"));
    if let Some(Ok(Response::StatusV2(status))) = hands.try_ask(ShardId::CLUSTER, Request::StatusV2, ATTEMPTS).await {
        findings = status.extensions.get::<Health>().ok().flatten().unwrap_or_default().findings;
        (*servers, no_leader) = (status.status.metadata, None);
    }
    let mut probes = Vec::new();
    for record in servers.iter().filter(|record| record.place != ServerPlace::Gone) {
        let at = slot_of(record.id);
        let mut probe = Probe { record: record.clone(), shard: shard_of(record.id), status: None, waiting: None };
        if let Some(AdminAnswer::Server(status)) = hands.ask_server(at, AdminRequest::ServerStatus).await
            && status.id == record.id
        {
            probe.status = Some(status);
            if let Some(AdminAnswer::Admission { waiting }) = hands.ask_server(at, AdminRequest::Admission).await {
                probe.waiting = waiting;
            }
            if let Some(AdminAnswer::Findings(own)) = hands.ask_server(at, AdminRequest::Findings).await {
                findings.extend(own);
            }
        }
        probes.push(probe);
    }
    findings.extend(of_probes(&probes, no_leader));
    findings
}

/// Sends a command that the status names. If it fails, the next status names it again.
async fn run(hands: &mut Hands, request: Request) -> bool {
    hands.try_ask(ShardId::CLUSTER, request, ATTEMPTS).await.is_some_and(|result| result.is_ok())
}

/// Puts the nodes back in use whose drain the status reports as waiting. The node that was to take their groups may have
/// been given another pool while it was empty.
pub(super) async fn undo_stuck_drains(hands: &mut Hands) -> Result<(), String> {
    let findings = status(hands, &mut founders()).await;
    for node in findings.iter().filter_map(stuck_drain) {
        hands.command(Request::PlaceStorage { node, place: StoragePlace::In }).await?;
    }
    Ok(())
}

/// The node whose drain a finding reports as waiting.
fn stuck_drain(finding: &Finding) -> Option<NodeId> {
    let is_named = |node: &u64| finding.action.ends_with(&format!("holdfast admin storage drain {node} --undo"));
    (1..=pools::HDD.end as u64).find(is_named).filter(|_| finding.summary.contains("wait for another node")).map(NodeId)
}

/// What the person reads.
fn text_of(finding: &Finding) -> String {
    format!("{}. {}", finding.summary, finding.action)
}

/// Whether a finding says to replace this server.
fn says_to_replace(finding: &Finding, server: &str) -> bool {
    finding.subject == server && finding.action.ends_with("replace it.")
}

async fn mend_servers(hands: &mut Hands, finding: &Finding, is_impatient: bool) {
    let text = text_of(finding);
    let retired = |sim: &mut Sim| {
        let (old, slot) = sim.hosts.retired.first().map(|old| (*old, &sim.servers[slot_of(*old)]))?;
        Some((old, slot.id != old || sim.hosts.is_off(slot.actor)))
    };
    let Some((old, is_gone)) = hands.with(retired).await else { return };
    let (server, address) = (successor_of(old), address_of(old));
    if is_gone && is_impatient && text.contains(&format!("holdfast admin metadata proceed --without {}`", old.0)) {
        for at in 0..hands.with(|sim| sim.servers.len()).await {
            hands.ask_server(at, AdminRequest::Proceed { without: vec![old] }).await;
        }
    }
    let replaces = is_gone && says_to_replace(finding, &server_subject(old));
    let shard = shard_of(old);
    let is_about_shard = finding.subject == CLUSTER || finding.subject == shard_subject(shard);
    if replaces || is_about_shard && (text.ends_with("add two more.") || text.ends_with("Add a third server.")) {
        run(hands, NewServer { server, address, shard, founds: false }.request(replaces.then_some(old))).await;
        hands.with(move |sim| sim.start_successor(old)).await;
    }
}

async fn mend_storage(hands: &mut Hands, finding: &Finding) {
    let text = text_of(finding);
    if let Some(lost) = hands.with(|sim| sim.hosts.lost_node).await {
        let node = NodeId(lost as u64 + 1);
        if says_to_replace(finding, &node_subject(node)) && pools::prepare_spare(hands, node, ATTEMPTS).await {
            let place = StoragePlace::Leaving { successor: Some(NodeId(SPARE as u64 + 1)) };
            run(hands, Request::PlaceStorage { node, place }).await;
            hands.with(|sim| sim.switch_on(sim.nodes[SPARE].actor)).await;
        } else if text.ends_with(&format!("holdfast admin storage remove {}", node.0)) {
            run(hands, Request::PlaceStorage { node, place: StoragePlace::Leaving { successor: None } }).await;
        } else if text.ends_with(&format!("holdfast admin storage drain {} --undo", SPARE + 1))
            && hands.with(|sim| sim.phase != Phase::Hostile && sim.degraded().is_some()).await
        {
            // Replicas are missing, and there is no other host that could replace the lost one.
            run(hands, Request::PlaceStorage { node: NodeId(SPARE as u64 + 1), place: StoragePlace::In }).await;
        } else if let Some(node) = stuck_drain(finding).filter(|draining| *draining != node)
            && hands.with(|sim| sim.phase != Phase::Hostile && sim.away_from_home().is_some()).await
        {
            // The lost host was to take its groups.
            run(hands, Request::PlaceStorage { node, place: StoragePlace::In }).await;
        }
    }
    if text.contains("create the file `new-disk`") {
        hands.with(|sim| sim.hosts.blank.take().map(|at| sim.switch_on(sim.nodes[at].actor))).await;
    }
    let has_no_hope = |sim: &mut Sim| sim.world.now() > WorldTime::after_start(sim.setup.hostile + HOPE);
    if text.ends_with("holdfast admin storage recover") {
        run(hands, Request::RecoverGroups { risk: Risk::Unconfirmed }).await;
    } else if text.ends_with("holdfast admin storage recover --accept-data-loss") && hands.with(has_no_hope).await {
        if hands.with(|sim| sim.would_lose_unmarked()).await {
            let families = hands.album().families.clone();
            hands.album().excuses.unmarked.extend(families);
        }
        run(hands, Request::RecoverGroups { risk: Risk::DataLoss }).await;
    }
    if Code::ReplicaKept.matches(finding) && text.ends_with("holdfast admin storage salvage") {
        returns::decide(hands).await;
    }
    let nodes = if hands.album().has_pools { pools::HDD.end } else { SPARE + 1 };
    for at in 0..nodes {
        if text.contains("free those disks of other data") && text.contains(&format!("of storage node {}", at + 1)) {
            hands.with(move |sim| sim.free_disk(at)).await;
        }
        if text.contains("holdfast admin scrub --now") {
            pool::scrub(hands, at).await;
        }
    }
}

impl Sim {
    /// Whether giving up now loses data that gets no mark: a group may restart from an outdated copy,
    /// whose old bytes look like any others.
    fn would_lose_unmarked(&self) -> bool {
        let Some(map) = self.leaders_map() else { return true };
        let process_of = |node: NodeId| self.nodes[node.0 as usize - 1].process.as_ref();
        let mut stopped = map.groups().filter(|(_, view)| {
            !view.is_dormant()
                && process_of(view.primary.node).is_none_or(|it| it.incarnation != view.primary.incarnation)
        });
        stopped.any(|(group, _)| {
            let mut homes = map.homes_of(group).iter().filter_map(|(node, _)| process_of(*node));
            homes.any(|process| list(&process.store, group).is_ok_and(|chunks| !chunks.is_empty()))
        })
    }

    /// A fault that a healthy cluster does not have.
    fn ailment(&self) -> Option<String> {
        if let Some(server) = self.servers.iter().find(|server| server.process.is_none())
            && self.leaders_map()?.servers.contains_key(&server.id)
        {
            return Some(format!("{} is down", server.id));
        }
        // Until then, a leader that is cut off may have an outdated map.
        self.degraded().filter(|_| self.phase != Phase::Hostile)
    }
}
