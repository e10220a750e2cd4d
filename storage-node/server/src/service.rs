//! Turns incoming requests and messages into inputs of the core. Runs on the connections' tasks and never blocks.

use crate::clock::from_runtime;
use crate::inspect::Inspector;
use crate::metrics::{Metrics, add};
use crate::owner::Owner;
use crate::reply::Reply;
use crate::requests::Requests;
use crate::status::SharedStatus;
use holdfast_rpc::{Handler, Incoming, Link, PeerIdentity, Refusal as RpcRefusal, Responder, Role, TraceContext};
use holdfast_storage_core::Input;
use holdfast_storage_core::readiness::is_of_resync;
use holdfast_types::NodeId;
use holdfast_wire::chunk::ChunkRequest;
use holdfast_wire::group::GroupMessage;
use holdfast_wire::kind::Kind;
use holdfast_wire::{codec, envelope};
use std::sync::Arc;
use std::time::Instant;

/// Gives requests and messages to the owner.
pub(crate) struct Service {
    pub owner: Arc<Owner>,
    pub requests: Arc<Requests>,
    pub metrics: Arc<Metrics>,
    pub inspector: Arc<Inspector>,
    pub status: Arc<SharedStatus>,
}

impl Service {
    /// Gives an envelope's requests to the core together, so that they can share a journal sync.
    fn handle_envelope(&self, from: &PeerIdentity, incoming: Incoming, respond: Responder) {
        let opened = match envelope::open(&incoming.message, incoming.payload) {
            Ok(opened) => opened,
            Err(error) => {
                tracing::warn!(%from, %error, "cannot decode a request");
                return respond.refuse(RpcRefusal::Unsupported);
            }
        };
        add(&self.metrics.counters.envelopes, 1);
        add(&self.metrics.counters.enveloped_requests, opened.len() as u64);
        let arrived = Instant::now();
        let deadline = from_runtime(incoming.deadline);
        let mut inputs = Vec::with_capacity(opened.len());
        let has_reads = opened.iter().any(|(enclosed, _)| enclosed.is_read());
        for (reply, (enclosed, payload)) in Reply::of_envelope(respond, opened.len(), has_reads).zip(opened) {
            let trace = enclosed.trace();
            let request = enclosed.request;
            let id = self.requests.enter(request.session, arrived, reply);
            let input = Input::Request { id, from: from.caller(), request, payload, deadline };
            if trace == TraceContext::default() {
                inputs.push(input);
            } else {
                self.owner.receive(input, trace);
            }
        }
        self.owner.submit(inputs);
    }
}

impl Handler for Service {
    fn handle(&self, from: &PeerIdentity, incoming: Incoming, respond: Responder) {
        match Kind::from_u16(incoming.kind) {
            Some(Kind::Chunk) => {}
            Some(Kind::ChunkEnvelope) => return self.handle_envelope(from, incoming, respond),
            Some(Kind::Admin) => return self.inspector.handle(from.caller(), &incoming.message, respond),
            Some(Kind::Metadata | Kind::Group | Kind::Peer | Kind::Locate | Kind::Probe) | None => {
                return respond.refuse(RpcRefusal::Unsupported);
            }
        }
        let request = match codec::decode::<ChunkRequest>(&incoming.message) {
            Ok(request) => request,
            Err(error) => {
                tracing::warn!(%from, %error, "cannot decode a request");
                return respond.refuse(RpcRefusal::Unsupported);
            }
        };
        let deadline = from_runtime(incoming.deadline);
        let id = self.requests.enter(request.session, Instant::now(), Reply::Single(respond));
        self.owner.receive(
            Input::Request { id, from: from.caller(), request, payload: incoming.payload, deadline },
            incoming.trace,
        );
    }

    fn one_way(&self, from: &PeerIdentity, incoming: Incoming) {
        if Kind::from_u16(incoming.kind) != Some(Kind::Group) || from.role != Role::Storage {
            return tracing::warn!(%from, kind = incoming.kind, "dropped a one-way message of an unexpected kind or sender");
        }
        match codec::decode::<GroupMessage>(&incoming.message) {
            Ok(message) if message.from.node == NodeId(from.id) => {
                add(&self.metrics.counters.messages, 1);
                if is_of_resync(&message.body) {
                    self.status.readiness.lock().on_resync(crate::clock::now(), message.group);
                }
                let input = Input::Peer { from: NodeId(from.id), message, payload: incoming.payload };
                self.owner.receive(input, incoming.trace);
            }
            Ok(message) => {
                tracing::warn!(%from, claimed = %message.from, "dropped a message that claims to come from another node")
            }
            Err(error) => tracing::warn!(%from, %error, "cannot decode a message"),
        }
    }

    fn disconnected(&self, _: &PeerIdentity, link: &Link) {
        self.requests.forget_link(link);
    }
}
