//! The registrar: admits hosts, and makes the changes that the [`Roster`] decides. It runs on the first host, with the
//! administrator's key.
//!
//! Invariants:
//! * One task owns the roster, so hosts that join at once are served in turn.
//! * The roster is durable before a host or the cluster hears of a change.
//! * The registrar chooses whom each certificate names: `client-1`, a new storage node, or the caller's candidate.

use super::home::{self, Home, Record};
use super::protocol::{Applying, Failure, Grant, KIND, Request, Stage, Standing, Welcome};
use super::roster::{Entry, Node, Roster, Step, View};
use super::tokens;
use crate::error::format_chain;
use crate::hosts::Host;
use crate::setup::layout;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use holdfast_client::{Cluster, ClusterFile, MetadataAddress, RequestError};
use holdfast_rpc::{Handler, Identity, Incoming, Peer, PeerIdentity, PeerOptions, Refusal, Responder, Role};
use holdfast_rpc::{Server, ServerOptions, Transport};
use holdfast_types::{NodeId, ServerId, ShardId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ClusterStatus, ServerPlace, StoragePlace};
use holdfast_wire::authority::{Application, Certified, LIFETIME_DEFAULT, Validity};
use holdfast_wire::control::ControlMessage;
use holdfast_wire::credential::CredentialId;
use holdfast_wire::kind::Kind;
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::{self, Response};
use holdfast_wire::shards::ShardList;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// How long the leader may take to answer, and a candidate.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two looks at the cluster: shortly after a change, and otherwise.
const PAUSE_BUSY: Duration = Duration::from_millis(250);
const PAUSE_IDLE: Duration = Duration::from_secs(2);
const BUSY_FOR: Duration = Duration::from_secs(10);
/// A host that has not called for this long gets no seat. Longer than most reboots.
const ABSENT_AFTER: Duration = Duration::from_secs(60);
/// Requests that wait; a host repeats one that is dropped. A request has about 1 KiB.
const QUEUE_MAX: usize = 256;
const REQUEST_BYTES_MAX: usize = 16 << 10;

type Call = (PeerIdentity, Request, Responder);

/// The file of the roster.
pub fn roster_path(home: &Home) -> PathBuf {
    home.own("roster.json")
}

/// Reads the roster.
pub fn read_roster(home: &Home) -> Result<Roster> {
    let path = roster_path(home);
    home::read(&path)?.with_context(|| format!("{} is missing; restore it from a backup", path.display()))
}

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

/// The cluster could not be asked. The host may ask again.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Busy(String);

struct Registrar<'a> {
    home: &'a Home,
    replicas: u32,
    /// With the administrator's certificate.
    file: ClusterFile,
    cluster: Cluster,
    roster: Roster,
    /// The result of the last look at the cluster: the view, and the addresses of its metadata servers.
    seen: Result<(View, Vec<MetadataAddress>), String>,
    /// When each host last called.
    heard: BTreeMap<u64, Instant>,
    changed: Instant,
    /// The last round's failures, which are logged only once.
    failures: Vec<String>,
}

/// Serves until it is dropped, or cannot listen.
pub async fn run(home: &Home, record: &Record) -> Result<()> {
    let mut file = home.cluster_file()?;
    layout::prefer_admin_certificate(&mut file);
    let roster = read_roster(home)?;
    let mut registrar = Registrar {
        home,
        replicas: record.replicas,
        cluster: Cluster::connect(&file)?,
        file,
        heard: roster.ids().map(|id| (id, Instant::now())).collect(),
        roster,
        seen: Err("the registrar has just started".into()),
        changed: Instant::now(),
        failures: Vec::new(),
    };
    let (inbox, mut calls) = mpsc::channel(QUEUE_MAX);
    let inbox = Arc::new(Inbox(inbox));
    let address = record.registrar.parse()?;
    loop {
        // A rotation of the authority replaces these files.
        let certificates = registrar.certificates();
        let server =
            Server::bind(Transport::Tls, &address, registrar.identity()?, inbox.clone(), ServerOptions::default());
        let server = server.await.context("the registrar cannot listen")?;
        tracing::info!(address = record.registrar, "the registrar is listening");
        while registrar.certificates() == certificates {
            registrar.tend().await;
            registrar.serve(&mut calls).await;
        }
        server.shutdown(Duration::ZERO).await;
    }
}

impl Registrar<'_> {
    fn certificates(&self) -> [Option<Vec<u8>>; 2] {
        [&self.file.tls.certificate, &self.file.tls.authority].map(|path| std::fs::read(path).ok())
    }

    fn identity(&self) -> Result<Identity> {
        let tls = &self.file.tls;
        Ok(Identity::load(&tls.certificate, &tls.key, &tls.authority)?)
    }

    fn seen(&self) -> Result<&(View, Vec<MetadataAddress>), Busy> {
        self.seen.as_ref().map_err(|reason| Busy(reason.clone()))
    }

    /// Makes a changed roster durable, and only then current.
    fn adopt(&mut self, roster: Roster) -> Result<()> {
        if roster != self.roster {
            home::write(&roster_path(self.home), &roster)?;
            self.roster = roster;
            self.changed = Instant::now();
        }
        Ok(())
    }

    /// Looks at the cluster, and makes the changes that are due.
    async fn tend(&mut self) {
        self.seen = self.look().await.map_err(|error| format_chain(&error));
        let mut failures = Vec::new();
        match self.review() {
            Err(error) => failures.push(format_chain(&error)),
            Ok(steps) => {
                for step in steps {
                    match self.take(step.clone()).await {
                        Ok(()) => self.changed = Instant::now(),
                        Err(error) => failures.push(format!("{step:?}: {error}")),
                    }
                }
            }
        }
        for error in failures.iter().filter(|error| !self.failures.contains(error)) {
            tracing::warn!(error, "the registrar cannot change the cluster now; retrying");
        }
        self.failures = failures;
    }

    fn review(&mut self) -> Result<Vec<Step>> {
        let (view, _) = self.seen()?;
        let mut roster = self.roster.clone();
        roster.review(view);
        let steps = roster.steps(view);
        self.adopt(roster)?;
        Ok(steps)
    }

    async fn look(&self) -> Result<(View, Vec<MetadataAddress>)> {
        let answer = self.cluster.request(ShardId::CLUSTER, metadata::Request::Status, LEADER_TIMEOUT).await;
        let status = match answer {
            Ok(Response::Status(status)) => status,
            Ok(other) => bail!("the leader sent an unexpected response: {other:?}"),
            // Its text differs each time.
            Err(RequestError::Unavailable { .. }) => bail!("no metadata leader answers"),
            Err(error) => return Err(error.into()),
        };
        let present = status.metadata.iter().filter(|server| server.place != ServerPlace::Gone);
        let addresses: BTreeMap<_, _> = present.map(|server| (server.id, server.address.clone())).collect();
        self.cluster.learn(&addresses);
        let mut view = view_of(&status);
        (view.shards, view.lost) = self.shards().await?;
        view.prepared = layout::ids(self.home.directory())?;
        view.present = self.heard.iter().filter(|(_, at)| at.elapsed() < ABSENT_AFTER).map(|(id, _)| *id).collect();
        let mut ready = BTreeSet::new();
        for (_, new) in self.roster.candidates(&view).filter(|(host, _)| view.present.contains(host)) {
            if is_ready(self.identity()?, new.server.0, &new.address).await {
                ready.insert(new.server.0);
            }
        }
        let servers = addresses.into_iter().map(|(id, address)| MetadataAddress { id: id.0, address });
        Ok((View { ready, ..view }, servers.collect()))
    }

    /// The shards that have servers, and those that have only a term in the cluster map, because a restore dropped them.
    async fn shards(&self) -> Result<(ShardList, BTreeSet<ShardId>)> {
        // The map comes first, or a shard that begins between the two requests would look lost.
        let terms = self.cluster.map(LEADER_TIMEOUT).await?.service_terms;
        let shards = self.cluster.shards(LEADER_TIMEOUT).await?;
        let in_use = shards.ids();
        let lost = terms.iter().map(|(shard, _)| shard).filter(|shard| !in_use.contains(shard)).collect();
        Ok((shards, lost))
    }

    async fn take(&self, step: Step) -> Result<(), RequestError> {
        let request = match step.clone() {
            Step::AddServer { new, replaces } => new.request(replaces.map(ServerId)),
            Step::RemoveServer { id } => metadata::Request::RemoveServer { server: ServerId(id) },
            Step::RemoveNode { id } => {
                metadata::Request::PlaceStorage { node: NodeId(id), place: StoragePlace::Leaving { successor: None } }
            }
        };
        self.cluster.request(ShardId::CLUSTER, request, LEADER_TIMEOUT).await?;
        tracing::info!(?step, "the registrar has changed the cluster");
        Ok(())
    }

    /// Answers requests until the next look is due, as it is after each change of the roster.
    async fn serve(&mut self, calls: &mut mpsc::Receiver<Call>) {
        let changed = self.changed;
        let until = Instant::now() + if changed.elapsed() < BUSY_FOR { PAUSE_BUSY } else { PAUSE_IDLE };
        while self.changed == changed
            && Instant::now() < until
            && let Ok(Some((from, request, respond))) = tokio::time::timeout_at(until, calls.recv()).await
        {
            let answer = self.answer(from, request).await.map_err(|error| {
                let is_busy =
                    error.is::<Busy>() || matches!(error.downcast_ref(), Some(RequestError::Unavailable { .. }));
                if is_busy { Failure::Busy(format_chain(&error)) } else { Failure::Refused(format_chain(&error)) }
            });
            if let Err(Failure::Refused(reason)) = &answer {
                tracing::info!(from = respond.link().remote(), reason, "the registrar has refused a request");
            }
            respond.send(json!(answer).to_string(), Bytes::new());
        }
    }

    async fn answer(&mut self, from: PeerIdentity, request: Request) -> Result<Value> {
        Ok(match request {
            Request::Join { client, server } => json!(self.join(from, client, server).await?),
            Request::Poll { secret } => {
                let (id, host) = self.caller(&secret)?;
                self.heard.insert(id, Instant::now());
                let (view, servers) = self.seen()?;
                let servers = servers.iter().map(|server| server.id).collect();
                json!(Standing {
                    stage: host.stage,
                    seat: host.seat,
                    servers,
                    waits_for: self.roster.waits_for(id, view)
                })
            }
            Request::Seat { secret, application } => json!(self.seat(self.caller(&secret)?.0, application).await?),
            Request::Leave { secret, is_lost } => {
                let (id, host) = self.caller(&secret)?;
                if matches!(host.stage, Stage::Member | Stage::Lost) {
                    self.leave(id, is_lost).await?;
                }
                Value::Null
            }
            Request::Shards { secret, last } => {
                ensure!(self.caller(&secret)?.0 == 1, "run this command on the first host");
                json!(self.set_shards(last).await?)
            }
        })
    }

    fn caller(&self, secret: &str) -> Result<(u64, Entry)> {
        let found = self.roster.find(secret).map(|(id, host)| (id, host.clone()));
        found.context("the first host does not know this host; manage its servers with `holdfast admin`")
    }

    async fn join(&mut self, from: PeerIdentity, client: Application, server: Option<Applying>) -> Result<Welcome> {
        let remedy = "make a new one with `holdfast host token` on the first host";
        let permit = tokens::permit(self.home, from)?;
        let permit = permit.with_context(|| format!("the token has expired or was revoked; {remedy}"))?;
        ensure!(
            server.is_none() || !permit.is_for_clients,
            "this token is for hosts that only mount; add --client, or {remedy}"
        );
        let (view, metadata) = self.seen()?.clone();
        let file = ClusterFile { metadata, tls: layout::client_files(), cluster: self.file.cluster };
        let client = self.certify(PeerIdentity::of_credential(CredentialId::CLIENT), client).await?;
        let mut welcome = Welcome { cluster_file: file.to_toml(), replicas: self.replicas, client, storage: None };
        let Some(Applying { secret, metadata_address, storage_address, application }) = server else {
            tracing::info!("a host has joined to mount");
            return Ok(welcome);
        };
        for address in [&metadata_address, &storage_address] {
            let has_port = address.parse::<Host>().is_ok_and(|host| host.first_port().is_some());
            ensure!(has_port, "{address:?} is not HOST:PORT");
        }
        let mut roster = self.roster.clone();
        let entry = Entry::new(&secret, &metadata_address, &storage_address);
        let id = roster.admit(entry, &view).map_err(anyhow::Error::msg)?;
        let config = layout::joining_storage(self.home.directory(), &file, id, &storage_address)?;
        let certified = self.certify(PeerIdentity { role: Role::Storage, id }, application).await?;
        self.adopt(roster)?;
        self.heard.insert(id, Instant::now());
        tracing::info!(id, address = storage_address, "a host has joined");
        welcome.storage = Some(Grant { id, config, certified });
        Ok(welcome)
    }

    async fn seat(&mut self, host: u64, application: Application) -> Result<Grant> {
        let (view, servers) = self.seen()?;
        let own = self.roster.candidates(view).find(|(of, ..)| *of == host);
        // A server that has voted must not start again without its log.
        let (_, new) = own.context("the cluster needs no new metadata server on this host")?;
        // Another candidate may lead by the time that this one is added.
        let others = self
            .roster
            .candidates(view)
            .map(|(_, other)| MetadataAddress { id: other.server.0, address: other.address });
        let file = ClusterFile { metadata: servers.iter().cloned().chain(others).collect(), ..self.file.clone() };
        let config = layout::joining_metadata(self.home.directory(), &file, &new)?;
        let id = new.server.0;
        let certified = self.certify(PeerIdentity { role: Role::Metadata, id }, application).await?;
        self.changed = Instant::now();
        Ok(Grant { id, config, certified })
    }

    async fn leave(&mut self, id: u64, is_lost: bool) -> Result<()> {
        let (view, _) = self.look().await.map_err(|error| Busy(format_chain(&error)))?;
        let remedy = "Nothing was changed; let hosts join until each shard has three";
        ensure!(!self.roster.has_last_vote(id, &view), "this host has the only metadata server of its shard. {remedy}");
        let mut stage = Stage::Leaving;
        if let Some(node) = view.nodes.get(&id) {
            match self.take(Step::RemoveNode { id }).await {
                Ok(()) => {}
                Err(RequestError::Refused(_)) if is_lost && !node.is_alive => stage = Stage::Lost,
                Err(RequestError::Refused(reason)) => {
                    bail!("storage node {id} cannot leave: {reason}. Nothing was changed")
                }
                Err(error) => return Err(error.into()),
            }
        }
        let mut roster = self.roster.clone();
        roster.depart(id, stage);
        self.adopt(roster)
    }

    /// Returns how many more hosts the shards need.
    async fn set_shards(&mut self, last: ShardId) -> Result<usize> {
        if last > ShardId::VOLUMES {
            let status = self.cluster.request(ShardId::CLUSTER, metadata::Request::StatusV2, LEADER_TIMEOUT).await?;
            let Response::StatusV2(status) = status else {
                bail!("the leader sent an unexpected response: {status:?}")
            };
            // A cluster gets its feature level when its pool forms.
            ensure!(status.status.groups_total > 0, "the cluster has not formed yet; let the hosts join first");
            status.level.require(Feature::Shards)?;
        }
        let (view, _) = self.look().await.map_err(|error| Busy(format_chain(&error)))?;
        let mut roster = self.roster.clone();
        roster.set_last_shard(last, &view).map_err(anyhow::Error::msg)?;
        self.adopt(roster)?;
        Ok(self.roster.hosts_missing(&view))
    }

    /// The metadata servers sign only once the pool has formed. Until then the key in ca/ does.
    async fn certify(&self, who: PeerIdentity, application: Application) -> Result<Certified> {
        if let Some(certified) = self.cluster.certify(who.into(), application.clone(), LEADER_TIMEOUT).await? {
            return Ok(certified);
        }
        // Without the key in a formed pool, as after a restore, no server could renew the certificate.
        let expires = who.role != Role::Client && !self.seen()?.0.is_formed;
        let validity = expires.then_some(Validity { issued: 0, lifetime: LIFETIME_DEFAULT, wall: application.wall });
        let authority = tokens::authority(self.home)?;
        let certificate = authority.sign(who, &application.public_key, validity)?;
        Ok(Certified { certificate, roots: authority.certificate().into() })
    }
}

fn view_of(status: &ClusterStatus) -> View {
    let present = status.storage.iter().map(|node| {
        let address = node.address.clone();
        (node.id.0, Node { address, place: node.place, is_alive: node.alive, groups_left: node.leaving_of })
    });
    let gone = Node { address: String::new(), place: StoragePlace::Gone, is_alive: false, groups_left: 0 };
    View {
        is_formed: status.groups_total > 0,
        servers: status.metadata.iter().map(|server| (server.id.0, server.place)).collect(),
        nodes: present.chain(status.storage_gone.iter().map(|id| (id.0, gone.clone()))).collect(),
        ..View::default()
    }
}

/// Whether a candidate answers, and has an empty log. One with a log has voted before the metadata was restored.
async fn is_ready(identity: Identity, id: u64, address: &str) -> bool {
    let Ok(address) = address.parse() else { return false };
    let expected = Some(PeerIdentity { role: Role::Metadata, id });
    let server = Peer::new(identity, Transport::Quic, vec![address], expected, PeerOptions::default());
    let request = AdminRequest::ServerStatus.encode();
    let Ok(response) = server.call(Kind::Admin as u16, request, Bytes::new(), PROBE_TIMEOUT).await else {
        return false;
    };
    let Ok(AdminAnswer::Server(status)) = AdminAnswer::decode(&response.message) else { return false };
    status.halted.is_none() && status.shards.iter().all(|shard| shard.last.0 == 0)
}
