//! `holdfast sessions` and `holdfast admin fence`: lists the mounts of volumes, and ends their sessions.

use crate::clock::now;
use crate::common::{LEADER_TIMEOUT, ask_status_v2, print_table};
use crate::confirm::Prompt;
use crate::names;
use crate::output::Output;
use crate::upgrade::mount_builds;
use anyhow::{Result, bail};
use holdfast_args::SessionFilter;
use holdfast_args::terminal::error::format_chain;
use holdfast_client::Cluster;
use holdfast_types::{SessionId, ShardId, Timestamp, VolumeId};
use holdfast_wire::admin::{SessionState, SessionStatus};
use holdfast_wire::hosts::{HostList, HostStatus};
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::resume::Resumable;
use holdfast_wire::upgrade::{ClusterStatusV2, MountBuild, TakeoverFailure};
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How long storage nodes may take to acknowledge a fence. Longer than it takes to evict an unresponsive node.
const FENCE_TIMEOUT: Duration = Duration::from_mins(1);

/// One entry of `sessions --json`, documented in docs/reference/monitoring.md. Fields may only be added.
#[derive(Serialize)]
pub(crate) struct SessionReport<'a> {
    id: u64,
    volume: &'a str,
    pub host: &'a str,
    /// The host of `holdfast host list` whose credential the mount uses. It tells apart hosts that have one name.
    host_id: Option<u64>,
    host_address: Option<&'a str>,
    pub pid: u32,
    pub mount_point: &'a str,
    instance: &'a str,
    generation: u64,
    /// `attaching`, `alone` (has the volume lease), `shared`, `silent` (parked) or `ending`.
    state: &'static str,
    silent_seconds: Option<u64>,
    /// The session's age.
    open_seconds: u64,
    /// Why the session is ending.
    reason: Option<&'a str>,
    /// The build that serves the mount, if a metadata server has recorded it.
    build: Option<String>,
    /// Why a new worker could not take over from the one that serves the mount.
    takeover_failure: Option<String>,
}

impl<'a> SessionReport<'a> {
    pub fn new(status: &'a SessionStatus, names: &'a BTreeMap<VolumeId, String>) -> Self {
        let (state, silent_seconds, reason) = match &status.state {
            SessionState::Attaching => ("attaching", None, None),
            SessionState::Attached { holds_volume: true } => ("alone", None, None),
            SessionState::Attached { holds_volume: false } => ("shared", None, None),
            SessionState::Silent { since } => ("silent", Some(seconds_since(*since)), None),
            SessionState::Ending { reason } => ("ending", None, Some(reason.as_str())),
        };
        Self {
            id: status.id.0,
            volume: names.get(&status.volume).map_or("(deleted)", String::as_str),
            host: &status.host,
            host_id: None,
            host_address: None,
            pid: status.pid,
            mount_point: &status.mount_point,
            instance: &status.instance,
            generation: status.instance_generation.0,
            state,
            silent_seconds,
            open_seconds: seconds_since(status.since),
            reason,
            build: None,
            takeover_failure: None,
        }
    }

    fn with_host(self, hosts: &'a HostList) -> Self {
        let host = hosts.of_session(SessionId(self.id));
        let host_address = host.map(HostStatus::address).filter(|address| !address.is_empty());
        Self { host_id: host.map(|host| host.id), host_address, ..self }
    }

    fn with_build(self, known: Option<&MountBuild>) -> Self {
        let failure = known.and_then(|known| known.report.get::<TakeoverFailure>().ok().flatten());
        let build = known.map(|known| known.build.to_string());
        Self { build, takeover_failure: failure.map(|failure| failure.reason), ..self }
    }

    pub fn instance(&self) -> String {
        if self.instance.is_empty() { "-".into() } else { format!("{} generation {}", self.instance, self.generation) }
    }

    pub fn state(&self) -> String {
        match (self.silent_seconds, self.reason) {
            (Some(seconds), _) => format!("{} for {seconds} s", self.state),
            (None, Some(reason)) => format!("{}: {reason}", self.state),
            (None, None) => match &self.takeover_failure {
                Some(reason) => format!("{}; kept its old worker: {reason}", self.state),
                None => self.state.into(),
            },
        }
    }
}

/// Formats seconds in a readable unit.
pub(crate) fn age(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Seconds since `then` by this host's clock, which may differ from the leader's.
pub(crate) fn seconds_since(then: Timestamp) -> u64 {
    u64::try_from((now().as_nanos() - then.as_nanos()) / 1_000_000_000).unwrap_or(0)
}

/// Fetches the status with only the matching sessions, and the volume names.
async fn find(cluster: &Cluster, which: &SessionFilter) -> Result<(ClusterStatusV2, BTreeMap<VolumeId, String>)> {
    let mut names = names::of_volumes(cluster).await?;
    if let Some(name) = &which.volume {
        names::resolve(cluster, &mut names, name).await?;
    }
    let mut status = ask_status_v2(cluster).await?;
    let sessions = &mut status.status.sessions;
    names::add_snapshots(cluster, &mut names, sessions.iter().map(|session| session.volume)).await?;
    sessions.retain(|status| selects(which, names.get(&status.volume), &status.host, &status.instance));
    Ok((status, names))
}

fn selects(which: &SessionFilter, volume: Option<&String>, host: &str, instance: &str) -> bool {
    let is = |wanted: &Option<String>, found: &str| wanted.as_ref().is_none_or(|wanted| wanted == found);
    is(&which.volume, volume.map_or("", String::as_str)) && is(&which.host, host) && is(&which.instance, instance)
}

/// The sessions that were ended for silence, and whose mounts may still resume.
async fn resumable(cluster: &Cluster, shards: &[ShardId]) -> Result<Vec<Resumable>> {
    let mut all = Vec::new();
    for shard in shards {
        all.extend(cluster.ask_shard::<Vec<Resumable>>(*shard, Request::ListResumable, FENCE_TIMEOUT).await?);
    }
    Ok(all)
}

/// The shards that may hold the selected sessions. A fence of one volume must not wait for the others' shards.
async fn shards_of(cluster: &Cluster, which: &SessionFilter) -> Result<Vec<ShardId>> {
    let all = cluster.shards(LEADER_TIMEOUT).await?.ids();
    let Some(name) = which.volume.as_ref().filter(|_| all.len() > 1) else { return Ok(all) };
    let named = names::of_volumes(cluster).await?.into_iter().find(|(_, other)| other == name);
    Ok(named.map_or(all, |(volume, _)| vec![volume.shard()]))
}

/// Shows sessions.
pub async fn list(cluster: &Cluster, which: &SessionFilter, json: bool) -> Result<ExitCode> {
    let (status, names) = find(cluster, which).await?;
    let hosts = status.hosts();
    let status = status.status;
    let builds = mount_builds(cluster, &status).await;
    let report = |session| SessionReport::new(session, &names).with_host(&hosts).with_build(builds.get(&session.id));
    let reports: Vec<SessionReport<'_>> = status.sessions.iter().map(report).collect();
    if json {
        println!("{}", serde_json::to_string_pretty(&reports)?);
        return Ok(ExitCode::SUCCESS);
    }
    let head = ["SESSION", "VOLUME", "HOST", "PID", "MOUNTED ON", "INSTANCE", "OPEN FOR", "STATE"].map(str::to_owned);
    let row = |report: &SessionReport<'_>| {
        let id = report.id.to_string();
        let pid = report.pid.to_string();
        let volume = report.volume.into();
        let host = report.host_address.map_or(report.host.into(), |address| format!("{} ({address})", report.host));
        let at = report.mount_point.into();
        [id, volume, host, pid, at, report.instance(), age(report.open_seconds), report.state()]
    };
    print_table(&std::iter::once(head).chain(reports.iter().map(row)).collect::<Vec<_>>())?;
    Ok(ExitCode::SUCCESS)
}

/// For the console: all sessions as in `sessions --json`, without their builds.
pub async fn describe(cluster: &Cluster) -> Result<serde_json::Value> {
    let (status, names) = find(cluster, &SessionFilter::default()).await?;
    let hosts = status.hosts();
    let report = |session| SessionReport::new(session, &names).with_host(&hosts);
    Ok(json!(status.status.sessions.iter().map(report).collect::<Vec<_>>()))
}

/// Fences sessions concurrently.
pub async fn fence(
    cluster: &Cluster,
    ids: &[u64],
    which: &SessionFilter,
    prompt: Prompt,
    output: Output,
) -> Result<ExitCode> {
    let has_filter = which.volume.is_some() || which.host.is_some() || which.instance.is_some();
    if ids.is_empty() && !has_filter {
        bail!("no sessions selected; give session ids (see `holdfast sessions`), --volume, --host or --instance");
    }
    let shards = shards_of(cluster, which).await?;
    // Listed first, so that a mount that resumes meanwhile is on one of the two lists.
    let resumable = if has_filter { resumable(cluster, &shards).await? } else { Vec::new() };
    let (status, names) = find(cluster, which).await?;
    let found = status.status.sessions;
    let resumable = resumable.iter().filter(|Resumable { session, volume, client }| {
        let is_named = ids.is_empty() || ids.contains(&session.0);
        let is_listed = found.iter().any(|status| status.id == *session);
        is_named && !is_listed && selects(which, names.get(volume), &client.host, &client.instance)
    });
    // An ended session leaves the list before every storage node enforces its fence, so keep unlisted ids too.
    let of = |id: u64| found.iter().find(|status| status.id.0 == id).cloned();
    let mut selected: Vec<(SessionId, Option<SessionStatus>)> = if ids.is_empty() {
        found.iter().map(|status| (status.id, Some(status.clone()))).collect()
    } else {
        ids.iter().map(|id| (SessionId(*id), of(*id))).filter(|(_, known)| !has_filter || known.is_some()).collect()
    };
    selected.extend(resumable.map(|ended| (ended.session, None)));
    if selected.is_empty() {
        eprintln!("nothing to fence: no open session matches, and no ended one that could resume");
        output.print(&json!([]), "")?;
        return Ok(ExitCode::from(1));
    }
    let listed = selected.iter().map(|(session, _)| session.0.to_string()).collect::<Vec<_>>().join(", ");
    prompt.ask(&format!("This ends these sessions, whose mounts then fail and lose unsynced writes: {listed}."))?;
    let started = Instant::now();
    let mut fences = JoinSet::new();
    for (session, status) in selected {
        let cluster = cluster.clone();
        // An ended session no longer names its volume.
        let shards = status.as_ref().map_or_else(|| shards.clone(), |status| vec![status.volume.shard()]);
        fences.spawn(async move { (session, status, fence_one(&cluster, session, &shards).await) });
    }
    let mut code = ExitCode::SUCCESS;
    let mut results = Vec::new();
    while let Some(done) = fences.join_next().await {
        let (session, status, fenced) = done?;
        let id = session.0;
        let description = status.as_ref().map_or_else(
            || format!("session {id}, which had already ended"),
            |status| {
                let SessionReport { volume, host, mount_point, .. } = SessionReport::new(status, &names);
                holdfast_types::escape::line(&format!("session {id} of volume {volume} on {host} ({mount_point})"))
                    .into_owned()
            },
        );
        let known = status.as_ref().map(|status| SessionReport::new(status, &names));
        let error = fenced.as_ref().err();
        results.push(
            json!({ "id": session, "fenced": error.is_none(), "error": error.map(format_chain), "session": known }),
        );
        match fenced {
            Ok(()) if output.json => {}
            Ok(()) => println!(
                "fenced {description} in {} ms: the cluster refuses its writes and namespace changes",
                started.elapsed().as_millis()
            ),
            Err(error) => {
                let error =
                    error.context(format!("the fence of session {id} is not confirmed; run this command again"));
                eprintln!("holdfast: {}", format_chain(&error));
                code = ExitCode::from(2);
            }
        }
    }
    output.print(&results, "")?;
    Ok(code)
}

/// Fences data writes first, which involves every storage node, and then namespace changes.
async fn fence_one(cluster: &Cluster, session: SessionId, shards: &[ShardId]) -> Result<()> {
    match cluster.request(Request::FenceSession { session }, FENCE_TIMEOUT).await? {
        Response::Fenced { .. } => {}
        other => return Err(other.unexpected().into()),
    }
    // A shard that is down must not keep the session alive in another.
    let mut outcome = Ok(());
    for shard in shards {
        outcome = outcome.and(cluster.ask_shard(*shard, Request::EndSession { session }, FENCE_TIMEOUT).await);
    }
    Ok(outcome?)
}
