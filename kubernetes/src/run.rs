//! The failover controller's loops. Every replica watches the leases and the sessions, so a new leader can act at once.
//! The loops run side by side: an election in the Holdfast cluster does not interrupt the watch of the leases.

use crate::api::{self, Error, call};
use crate::detector::{NodeLease, NodeVerdict};
use crate::election;
use crate::node::Failover;
use crate::objects::LOST;
use crate::sessions::SessionReader;
use crate::shared::Shared;
use holdfast_telemetry::http;
use holdfast_telemetry::metrics::Registry;
use holdfast_volume::{Cluster, Volumes};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, PostParams};
use kube::{Api, ResourceExt};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

/// The pause between polls. Each one adds to the time of a failover.
const POLL: Duration = Duration::from_millis(500);
/// The longest pause, for a cluster so large that its answers are slow.
const POLL_MAX: Duration = Duration::from_secs(2);
/// How often the leader looks at the verdicts, which takes no request.
const DISPATCH: Duration = Duration::from_millis(100);
/// How long a loop must keep failing before it logs a warning. An install or an election takes less.
const COMPLAIN_AFTER: Duration = Duration::from_mins(1);

/// Settings of the failover controller.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name of the CSI driver whose volumes are failed over.
    pub driver_name: String,
    /// The Lease, in this pod's namespace, by which the replicas elect their leader.
    pub lease: String,
    /// `HOST:PORT` of `/healthz` and `/readyz`, or `off`.
    pub telemetry: String,
}

/// Runs the controller until `stopped` becomes true. `volumes` are those of the CSI driver. `ready` gets the telemetry
/// address.
///
/// # Errors
/// [`Error::NoCluster`], [`Error::Telemetry`]. All later failures are retried.
pub async fn run<C: Cluster>(
    config: Config,
    volumes: Volumes<C>,
    mut stopped: watch::Receiver<bool>,
    ready: impl FnOnce(Option<SocketAddr>),
) -> Result<(), Error> {
    let shared = Arc::new(Shared::new(api::connect().await?, config.driver_name));
    let endpoint = http::serve(&config.telemetry, Registry::default(), shared.clone()).await?;
    ready(endpoint.as_ref().map(http::Endpoint::address));
    let identity = format!("{}-{}", holdfast_volume::host_name(), std::process::id());
    let mut reader = SessionReader::new(volumes.clone());
    let attached = watch::Sender::new(BTreeSet::new());
    let tainted = watch::Sender::new(BTreeSet::new());
    let sessions = async || {
        let sessions = reader.read().await?;
        shared.detector.lock().observe_sessions(Instant::now(), &sessions);
        attached.send_replace(sessions.into_keys().collect());
        Ok(())
    };
    let taints = async || {
        if shared.leads() {
            let nodes = Api::<Node>::all(shared.client());
            let lost = ListParams::default().labels(LOST);
            let lost = call("list the lost nodes", nodes.list_metadata(&lost.match_any())).await?;
            tainted.send_replace(lost.iter().map(ResourceExt::name_any).collect());
        }
        Ok(())
    };
    tokio::select! {
        () = repeat(async || read_leases(&shared).await) => {}
        () = repeat(async || campaign(&shared, &config.lease, &identity).await) => {}
        () = repeat(sessions) => {}
        () = repeat(taints) => {}
        () = dispatch(&shared, &volumes, &attached, &tainted) => {}
        _ = stopped.wait_for(|stop| *stop) => {}
    }
    Ok(())
}

/// Polls for ever.
async fn repeat(mut poll: impl AsyncFnMut() -> Result<(), Error>) {
    let mut last_success_or_warning = Instant::now();
    loop {
        let begun = Instant::now();
        let mut pause = POLL;
        match poll().await {
            Ok(()) => {
                last_success_or_warning = Instant::now();
                pause = begun.elapsed().clamp(POLL, POLL_MAX);
            }
            Err(error) if last_success_or_warning.elapsed() >= COMPLAIN_AFTER => {
                tracing::warn!(%error, "no failover is possible at present");
                last_success_or_warning = Instant::now();
            }
            Err(error) => tracing::debug!(%error, "a poll failed"),
        }
        tokio::time::sleep(pause).await;
    }
}

async fn read_leases(shared: &Shared) -> Result<(), Error> {
    let leases = Api::<Lease>::namespaced(shared.client(), "kube-node-lease");
    // A consistent read: a lagging cache would make all leases look stale.
    let leases = call("list the node leases", leases.list(&ListParams::default())).await?;
    let read = |lease: &Lease| {
        let seconds = lease.spec.as_ref().and_then(|spec| spec.lease_duration_seconds).unwrap_or_default();
        let duration = Duration::from_secs(seconds.try_into().unwrap_or_default());
        (lease.name_any(), NodeLease { version: lease.resource_version().unwrap_or_default(), duration })
    };
    shared.detector.lock().observe_leases(Instant::now(), leases.iter().map(read).collect());
    Ok(())
}

/// Takes or renews the leader's lease if the election says so.
async fn campaign(shared: &Shared, name: &str, identity: &str) -> Result<(), Error> {
    let leases = Api::<Lease>::default_namespaced(shared.client());
    let mut lease = call("read the leader's lease", leases.get_opt(name)).await?.unwrap_or_default();
    let holder = lease.spec.take().and_then(|spec| spec.holder_identity).unwrap_or_default();
    let version = lease.resource_version();
    let rival = version.as_deref().filter(|_| !holder.is_empty() && holder != identity);
    let sent = Instant::now();
    if !shared.election.lock().observe(sent, rival) {
        return Ok(());
    }
    lease.metadata.name = Some(name.into());
    lease.spec = Some(LeaseSpec {
        holder_identity: Some(identity.into()),
        lease_duration_seconds: election::DURATION.as_secs().try_into().ok(),
        renew_time: Some(MicroTime(Timestamp::now())),
        ..LeaseSpec::default()
    });
    // Both fail if a rival has written since the read.
    match version {
        Some(_) => call("renew the leader's lease", leases.replace(name, &PostParams::default(), &lease)).await?,
        None => call("create the leader's lease", leases.create(&PostParams::default(), &lease)).await?,
    };
    shared.election.lock().won(sent);
    if holder != identity {
        tracing::info!(identity, "this replica leads");
    }
    Ok(())
}

/// Keeps one [`Failover`] running for each node that needs attention, and none while this replica does not lead.
async fn dispatch<C: Cluster>(
    shared: &Arc<Shared>,
    volumes: &Volumes<C>,
    attached: &watch::Sender<BTreeSet<String>>,
    tainted: &watch::Sender<BTreeSet<String>>,
) {
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<String, AbortHandle>::new();
    loop {
        let looks_lost = |node: &String| matches!(shared.verdict(node), NodeVerdict::Lost | NodeVerdict::LostAmongMany);
        let mut wanted = BTreeSet::new();
        if shared.leads() {
            wanted.extend(tainted.borrow().iter().cloned());
            wanted.extend(attached.borrow().iter().chain(running.keys()).filter(|node| looks_lost(node)).cloned());
        }
        for (_, task) in running.iter().filter(|(node, _)| !wanted.contains(*node)) {
            task.abort();
        }
        running.retain(|node, task| wanted.contains(node) && !task.is_finished());
        for node in wanted {
            let failover = Failover::new(shared.clone(), volumes.clone(), node.clone());
            running.entry(node).or_insert_with(|| tasks.spawn(failover.run()));
        }
        while tasks.try_join_next().is_some() {}
        tokio::time::sleep(DISPATCH).await;
    }
}
