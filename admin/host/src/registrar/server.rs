//! The registrar: answers hosts, and adds and removes servers as the roster's rules decide. It runs on every voter, with
//! the administrator's key, and has no state of its own.
//!
//! Invariant: the roster is durable before a host or the cluster hears of a change.

use crate::caller::{self, PROBE_TIMEOUT};
use crate::candidates::Candidates;
use crate::local::admin_keys;
use crate::local::host_dir::HostDir;
use crate::local::roster_file;
use crate::protocol::{Failure, KIND, Request};
use crate::registrar::handler::RequestHandler;
use crate::registrar::registry::Registry;
use crate::restore;
use crate::rules::voters::{self, Step};
use anyhow::{Context, Result};
use bytes::Bytes;
use holdfast_args::terminal::error::format_chain;
use holdfast_client::RequestError;
use holdfast_rpc::{Handler, Incoming, PeerIdentity, Refusal, Responder, Role, Server, ServerOptions, Transport};
use holdfast_setup::random;
use holdfast_types::{NodeId, ServerId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, StoragePlace};
use holdfast_wire::credential::CredentialId;
use holdfast_wire::hosts::{HostRequest, Purpose};
use holdfast_wire::metadata::{self, MetadataError};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The pause between two looks at the cluster: shortly after a change, and otherwise.
const PAUSE_BUSY: Duration = Duration::from_millis(250);
const PAUSE_IDLE: Duration = Duration::from_secs(2);
const BUSY_FOR: Duration = Duration::from_secs(10);
/// A removed metadata server exits well within this time.
const DENIED_MAX: Duration = Duration::from_secs(10);
/// Requests that wait; a host repeats one that is dropped. A request has about 1 KiB.
const QUEUE_MAX: usize = 256;
const REQUEST_BYTES_MAX: usize = 16 << 10;

type Call = (PeerIdentity, Request, Responder);

/// Queues the requests of all connections.
struct Inbox(mpsc::Sender<Call>);

impl Handler for Inbox {
    fn handle(&self, from: &PeerIdentity, request: Incoming, respond: Responder) {
        let is_ours = request.kind == KIND && request.message.len() <= REQUEST_BYTES_MAX;
        match is_ours.then(|| serde_json::from_slice(&request.message)) {
            Some(Ok(request)) => drop(self.0.try_send((*from, request, respond))),
            Some(Err(_)) | None => respond.refuse(Refusal::Unsupported),
        }
    }
}

struct Registrar<'a> {
    registry: Registry<'a>,
    handler: RequestHandler,
    /// Why the last look at the cluster failed.
    obstacle: Option<Failure>,
    /// Since when the cluster refuses this host's administrator.
    denied: Option<Instant>,
    /// The last round's failures, which are logged only once.
    failures: Vec<String>,
}

/// Serves whenever this host can administer, until it is dropped.
pub async fn run(host_dir: &HostDir) -> Result<()> {
    let nonce = random::next_u128()? as u64;
    let mut problem = None;
    loop {
        let before =
            std::mem::replace(&mut problem, serve(host_dir, nonce).await.err().map(|error| format_chain(&error)));
        if let Some(error) = problem.as_ref().filter(|_| problem != before) {
            tracing::warn!(error, "this host cannot admit others; retrying");
        }
        tokio::time::sleep(PAUSE_BUSY).await;
    }
}

/// What a registrar starts with. A new authority, a new credential or a new address changes it.
fn inputs(host_dir: &HostDir) -> impl PartialEq + use<> {
    let files = ["admin/key.pem", "client/ca.pem", "ca/ca.key", "ca/ca.pem"]
        .map(|name| std::fs::read(host_dir.path().join(name)).ok());
    (
        files,
        restore::stamp(host_dir),
        host_dir.record().ok().flatten().map(|record| (record.own_registrar(), record.storage)),
    )
}

/// Returns when those inputs change, or the address of a metadata server.
async fn serve(host_dir: &HostDir, nonce: u64) -> Result<()> {
    let first_inputs = inputs(host_dir);
    let record = host_dir.record()?.filter(|record| record.administers || record.is_first);
    let Some(record) = record.filter(|_| host_dir.path().join("admin").exists()) else { return Ok(()) };
    let (inbox, mut calls) = mpsc::channel(QUEUE_MAX);
    let address = record.own_registrar().parse()?;
    let identity = admin_keys::registrar_identity(host_dir)?;
    let server = Server::bind(Transport::Tls, &address, identity, Arc::new(Inbox(inbox)), ServerOptions::default());
    let server = server.await.context("the registrar cannot listen")?;
    tracing::info!(%address, "the registrar is listening");
    if restore::is_pending(host_dir) {
        let served = restore::serve(host_dir, &mut calls).await;
        server.shutdown(PAUSE_BUSY).await;
        return served;
    }
    let registry = Registry::connect(host_dir, record, nonce)?;
    let mut registrar =
        Registrar { registry, handler: RequestHandler::default(), obstacle: None, denied: None, failures: Vec::new() };
    while inputs(host_dir) == first_inputs && !registrar.registry.has_outdated_address() {
        registrar.tend().await;
        registrar.answer(&mut calls).await;
    }
    server.shutdown(PAUSE_BUSY).await;
    Ok(())
}

fn is_denial(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(RequestError::Refused(MetadataError::Denied { .. })))
}

/// What a host is told about an error. If it is this registrar's problem, another one may do better.
fn failure(error: &anyhow::Error) -> Failure {
    match (error.downcast_ref::<Failure>(), error.downcast_ref()) {
        (Some(failure), _) => failure.clone(),
        // Its text differs each time.
        (_, Some(RequestError::Unavailable { .. })) => Failure::Busy("no metadata leader answers".into()),
        _ if is_denial(error) => Failure::Busy(format_chain(error)),
        _ => Failure::Refused(format_chain(error)),
    }
}

impl Registrar<'_> {
    /// Looks at the cluster, and makes the changes that are due.
    async fn tend(&mut self) {
        let unseen = self.registry.look().await.err();
        self.obstacle = unseen.as_ref().map(failure);
        self.denied = unseen.filter(is_denial).map(|_| self.denied.unwrap_or_else(Instant::now));
        let outcome = match &self.obstacle {
            Some(Failure::OnlyFirst) => Ok(Vec::new()),
            Some(obstacle) => self.fall_back_to_built_in_admin().await.map(|()| vec![obstacle.to_string()]),
            None if self.registry.has_duty => self.take_duty().await,
            None => Ok(Vec::new()),
        };
        let failures = outcome.unwrap_or_else(|error| vec![failure(&error).to_string()]);
        for error in failures.iter().filter(|error| !self.failures.contains(error)) {
            tracing::warn!(error, "the registrar cannot change the cluster now; retrying");
        }
        self.failures = failures;
    }

    /// Falls back to `admin-1` if this host's server runs but its credential is unknown, as after a metadata restore.
    async fn fall_back_to_built_in_admin(&self) -> Result<()> {
        let Registry { host_dir, file, .. } = &self.registry;
        let record = host_dir.record()?.filter(|_| self.denied.is_some_and(|since| since.elapsed() > DENIED_MAX));
        let Some((id, settings)) = record.and_then(|record| record.metadata.zip(record.settings)) else {
            return Ok(());
        };
        let server = PeerIdentity { role: Role::Metadata, id };
        if caller::answers(caller::identity(file)?, server, &settings.metadata_address).await {
            admin_keys::install_certificate(host_dir, Some(CredentialId::ADMIN))?;
        }
        Ok(())
    }

    /// Returns the steps that the cluster has refused.
    async fn take_duty(&mut self) -> Result<Vec<String>> {
        let registry = &mut self.registry;
        registry.commit(registry.roster.clone()).await?;
        probe_candidates(registry).await?;
        // The probes take time, in which another registrar may have changed the roster.
        registry.hear(None).await?;
        let mut refused = Vec::new();
        for step in voters::steps(&registry.roster, &registry.view) {
            match registry.request(request_for(step.clone())).await {
                Ok(_) => {
                    tracing::info!(?step, "the registrar has changed the cluster");
                    registry.changed = std::time::Instant::now();
                }
                Err(error) => refused.push(format!("{step:?}: {error}")),
            }
        }
        let lacking = registry.roster.hosts.iter().find(|(_, host)| voters::lacks_admin(host, &registry.view));
        if let Some((&id, _)) = lacking {
            registry.issue(id, Purpose::Administer).await?;
        }
        Ok(refused)
    }

    /// Answers requests until the next look is due.
    async fn answer(&mut self, calls: &mut mpsc::Receiver<Call>) {
        let started = Instant::now();
        loop {
            let is_busy = self.registry.changed.elapsed() < BUSY_FOR;
            let until = started + if is_busy { PAUSE_BUSY } else { PAUSE_IDLE };
            let Ok(Some((from, request, respond))) = tokio::time::timeout_at(until, calls.recv()).await else { return };
            let answer = match &self.obstacle {
                Some(Failure::OnlyFirst) if roster_file::exists(self.registry.host_dir) => {
                    Err(Failure::Busy("this host is taking over the list of hosts".into()))
                }
                Some(obstacle) => Err(obstacle.clone()),
                None => self.handler.answer(&mut self.registry, from, request).await.map_err(|error| failure(&error)),
            };
            if let Err(Failure::Refused(reason)) = &answer {
                tracing::debug!(from = respond.link().remote(), reason, "the registrar has refused a request");
            }
            respond.send(json!(answer).to_string(), Bytes::new());
            if Instant::now() >= until {
                return;
            }
        }
    }
}

fn request_for(step: Step) -> metadata::Request {
    match step {
        Step::AddServer { new, replaces } => new.request(replaces.map(ServerId)),
        Step::RemoveServer { id } => metadata::Request::RemoveServer { server: ServerId(id) },
        Step::MoveServer { id, address } => {
            metadata::Request::Hosts(HostRequest::MoveServer { server: ServerId(id), address })
        }
        Step::RemoveNode { id } => {
            metadata::Request::PlaceStorage { node: NodeId(id), place: StoragePlace::Leaving { successor: None } }
        }
    }
}

async fn probe_candidates(registry: &mut Registry<'_>) -> Result<()> {
    let mut probes = JoinSet::new();
    for (_, new) in voters::candidates(&registry.roster, &registry.view) {
        let candidates = Candidates::new(registry.host_dir)?;
        probes.spawn(async move { (new.server.0, is_ready(&candidates, new.server, &new.address).await) });
    }
    let probed = probes.join_all().await;
    registry.view.ready = probed.iter().filter(|(_, is_ready)| *is_ready).map(|(id, _)| *id).collect();
    let since = |id| registry.silent.get(id).copied().unwrap_or_else(std::time::Instant::now);
    registry.silent = probed.iter().filter(|(_, is_ready)| !is_ready).map(|(id, _)| (*id, since(id))).collect();
    Ok(())
}

/// Whether a candidate answers, and has an empty log. One with a log has voted before the metadata was restored.
async fn is_ready(candidates: &Candidates, id: ServerId, address: &str) -> bool {
    let answer = candidates.ask(id, address, AdminRequest::ServerStatus, PROBE_TIMEOUT).await;
    let Some(AdminAnswer::Server(status)) = answer else { return false };
    status.halted.is_none() && status.shards.iter().all(|shard| shard.last.0 == 0)
}
