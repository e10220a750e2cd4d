//! The client of shard 0: finds its leader and sticks with it. The server list follows the map once there is one.
//!
//! A leader that freezes answers nothing. Once another server has answered in a later term, all requests that still wait
//! elsewhere move to it. The copies that go to all voters find that server.

use crate::config::MetadataServer;
use crate::kept::servers::ServersFile;
use bytes::Bytes;
use holdfast_rpc::{ConnectError, Identity, Peer, PeerIdentity, PeerOptions, Role, Transport};
use holdfast_types::shards::next_server;
use holdfast_types::{ServerId, ShardId, Term};
use holdfast_wire::admin::AdminRequest;
use holdfast_wire::control::ControlMessage;
use holdfast_wire::kind::Kind;
use holdfast_wire::metadata::{Answer, Envelope, MetadataError, Request, Response};
use holdfast_wire::referral::Referral;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Pause after a server that is not the leader and knows none, or cannot be reached.
const PAUSE: Duration = Duration::from_millis(50);
/// Deadline of a report. The next one replaces it.
const REPORT_DEADLINE: Duration = Duration::from_secs(1);

/// A metadata server and its connection.
type Known = (ServerId, Peer);

/// The metadata servers, from a storage node's point of view.
pub(crate) struct Control {
    servers: RwLock<Vec<Known>>,
    identity: Identity,
    runtime: tokio::runtime::Handle,
    file: Arc<ServersFile>,
    /// Position in `servers` of the one that answered last.
    leader: AtomicUsize,
    /// The latest term in which a request was served, and by which server.
    elected: watch::Sender<Option<(Term, ServerId)>>,
    /// A referral has added a server, which the file lacks.
    is_file_behind: AtomicBool,
}

impl Control {
    /// Must be called within a tokio runtime.
    pub fn new(identity: &Identity, servers: &[MetadataServer], file: ServersFile) -> Result<Self, ConnectError> {
        let configured = servers.len();
        let servers = file.with(servers);
        let known = servers.iter().map(|server| connect(identity, ServerId(server.id), &server.address));
        let known = known.collect::<Result<Vec<Known>, _>>()?;
        let identity = identity.clone();
        let runtime = tokio::runtime::Handle::current();
        // An earlier release has kept what it learned only on the disks.
        let has_learned = servers.len() > configured;
        Ok(Self {
            servers: RwLock::new(known),
            identity,
            runtime,
            file: Arc::new(file),
            leader: AtomicUsize::new(0),
            elected: watch::Sender::default(),
            is_file_behind: AtomicBool::new(has_learned),
        })
    }

    /// Replaces the server list. Servers that are already known keep their current address.
    pub fn learn(&self, found: &BTreeMap<ServerId, String>) {
        let mut servers = self.servers.write();
        let same = servers.len() == found.len() && servers.iter().all(|(id, _)| found.contains_key(id));
        if found.is_empty() {
            return;
        }
        let is_file_behind = self.is_file_behind.swap(false, Ordering::Relaxed);
        if same && !is_file_behind {
            return;
        }
        let _guard = self.runtime.enter();
        let way = |(id, address): (&ServerId, &String)| {
            let known = servers.iter().find(|(other, _)| other == id).cloned();
            known.map_or_else(|| connect(&self.identity, *id, address), Ok)
        };
        match found.iter().map(way).collect::<Result<Vec<Known>, _>>() {
            Ok(known) => {
                *servers = known;
                let one = |(id, address): (&ServerId, &String)| MetadataServer { id: id.0, address: address.clone() };
                let file = Arc::clone(&self.file);
                let list = found.iter().map(one).collect();
                // A hung disk must not block the caller.
                self.runtime.spawn_blocking(move || file.keep(list));
            }
            Err(error) => tracing::warn!(%error, "the cluster map lists a metadata server with an unusable address"),
        }
    }

    /// Adds a server that a follower has named as the leader. The next map replaces the whole list.
    fn follow(&self, Referral { leader, address }: &Referral) {
        let mut servers = self.servers.write();
        if servers.iter().any(|(id, _)| id == leader) {
            return;
        }
        let _guard = self.runtime.enter();
        match connect(&self.identity, *leader, address) {
            Ok(known) => {
                servers.push(known);
                self.is_file_behind.store(true, Ordering::Relaxed);
            }
            Err(error) => tracing::warn!(%error, "a metadata server names a leader with an unusable address"),
        }
    }

    fn known(&self) -> Vec<Known> {
        self.servers.read().clone()
    }

    /// The connections to the metadata servers.
    pub fn peers(&self) -> Vec<Peer> {
        self.known().into_iter().map(|(_, peer)| peer).collect()
    }

    /// Retries until the leader answers or `deadline` passes, giving each server at most `patience`. The request must
    /// be idempotent, as all of a storage node's are.
    pub async fn ask(
        &self,
        request: Request,
        deadline: Duration,
        patience: Duration,
    ) -> Result<Response, MetadataError> {
        let end = Instant::now() + deadline;
        let mut servers = self.known();
        let mut at = self.leader.load(Ordering::Relaxed) % servers.len();
        let mut reason = String::from("no metadata server answered");
        let mut elected = self.elected.subscribe();
        loop {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                // Start here next time, or a few dead servers could use up every deadline before the others are asked.
                self.leader.store(at, Ordering::Relaxed);
                return Err(MetadataError::Unavailable { reason });
            }
            let message = Envelope::outside(ShardId::CLUSTER, request.clone()).encode();
            let call = servers[at].1.call(Kind::Metadata as u16, message, Bytes::new(), left.min(patience));
            let result = tokio::select! {
                biased;
                result = call => result,
                leader = successor(&mut elected, servers[at].0) => {
                    servers = self.known();
                    at = servers.iter().position(|(id, _)| *id == leader).unwrap_or(0);
                    continue;
                }
            };
            let next = match result {
                Ok(response) => match Answer::decode(&response.message) {
                    Ok(Answer { result: Err(MetadataError::NotLeader { hint }), .. }) => {
                        reason = format!("{} is not the leader", servers[at].0);
                        let asked = servers[at].0;
                        if let Some(referral) = Referral::from_payload(&response.payload) {
                            self.follow(&referral);
                            servers = self.known();
                        }
                        servers.iter().position(|(id, _)| Some(*id) == hint && *id != asked)
                    }
                    Ok(answer) => {
                        self.leader.store(at, Ordering::Relaxed);
                        self.note_leader(servers[at].0, &answer);
                        return answer.result;
                    }
                    Err(error) => return Err(MetadataError::Unavailable { reason: error.to_string() }),
                },
                Err(error) => {
                    reason = error.to_string();
                    None
                }
            };
            match next {
                Some(hint) => at = hint,
                None => {
                    at = next_server(at, servers.len());
                    tokio::time::sleep(PAUSE.min(end.saturating_duration_since(Instant::now()))).await;
                }
            }
        }
    }

    /// Sends a request to the servers that [`Self::ask`] would not begin with. Only who serves it matters.
    pub fn copy(self: &Arc<Self>, request: &Request) {
        let servers = self.known();
        let first = self.leader.load(Ordering::Relaxed) % servers.len();
        for (_, (id, peer)) in servers.into_iter().enumerate().filter(|(at, _)| *at != first) {
            let message = Envelope::outside(ShardId::CLUSTER, request.clone()).encode();
            let control = Arc::downgrade(self);
            peer.call_then(Kind::Metadata as u16, message, Bytes::new(), REPORT_DEADLINE, move |response| {
                let answer = response.ok().and_then(|response| Answer::decode(&response.message).ok());
                if let Some((control, answer)) = control.upgrade().zip(answer) {
                    control.note_leader(id, &answer);
                }
            });
        }
    }

    /// Follows a server that has served a request in a later term than any before.
    fn note_leader(&self, server: ServerId, answer: &Answer) {
        self.elected.send_if_modified(|elected| {
            let is_later = answer.result.is_ok() && elected.is_none_or(|(term, _)| term < answer.term);
            if is_later && let Some(at) = self.servers.read().iter().position(|(id, _)| *id == server) {
                self.leader.store(at, Ordering::Relaxed);
                *elected = Some((answer.term, server));
                return true;
            }
            false
        });
    }

    /// Sends a report to each connected server, without waiting for answers.
    pub fn tell(&self, report: &AdminRequest) {
        for (_, peer) in self.known() {
            if peer.build().is_some() {
                peer.call_then(Kind::Admin as u16, report.encode(), Bytes::new(), REPORT_DEADLINE, drop);
            }
        }
    }

    /// Like `tell`, but waits for the answers, so that the process can exit afterwards.
    pub async fn tell_and_wait(&self, report: &AdminRequest) {
        for (_, peer) in self.known() {
            if peer.build().is_some()
                && let Err(error) = peer.call(Kind::Admin as u16, report.encode(), Bytes::new(), REPORT_DEADLINE).await
            {
                tracing::debug!(%error, "report not delivered");
            }
        }
    }

    /// Ends the connections.
    pub async fn close(&self) {
        for (_, peer) in self.known() {
            peer.close().await;
        }
    }
}

/// Waits until another server than `asked` turns out to be the leader.
async fn successor(elected: &mut watch::Receiver<Option<(Term, ServerId)>>, asked: ServerId) -> ServerId {
    loop {
        elected.changed().await.expect("the caller borrows the sender");
        if let Some((_, leader)) = elected.borrow_and_update().filter(|(_, leader)| *leader != asked) {
            return leader;
        }
    }
}

fn connect(identity: &Identity, id: ServerId, address: &str) -> Result<Known, ConnectError> {
    let options = PeerOptions {
        local: true,
        connect_timeout: Duration::from_secs(1),
        pause_most: PAUSE,
        ..PeerOptions::default()
    };
    let expected = Some(PeerIdentity { role: Role::Metadata, id: id.0 });
    let peer = Peer::new(identity.clone(), Transport::Quic, vec![address.parse()?], expected, options);
    Ok((id, peer))
}
