//! One of the operator's mounts: a client core that makes one call at a time, outside the clients' history.

use crate::net::Body;
use crate::slots::slot_of;
use crate::{Local, Sim};
use holdfast_client_core::{
    Call, CallId, ChunkReply, ClientCore, ClientError, Config, Data, Effect, Failure, Input, Notice, Ticket,
};
use holdfast_sim::Actor;
use holdfast_types::size::KIB;
use holdfast_types::{InjectedBugs, Instant, ServerId};
use holdfast_wire::browsing::{self, Browse};
use holdfast_wire::chunk::ChunkRequest;
use holdfast_wire::metadata::ClientRecord;
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Visitor {
    core: Option<ClientCore>,
    /// Unanswered requests, by call id.
    asked: BTreeMap<u64, Asked>,
    timer: Option<Instant>,
}

struct Asked {
    ticket: Ticket,
    to: Actor,
    /// `None` for a request to a metadata server.
    chunk: Option<Box<ChunkRequest>>,
}

impl Sim {
    fn visitor(&mut self, actor: Actor) -> &mut Visitor {
        self.operator().visitors.entry(actor).or_default()
    }

    pub(super) fn visit(&mut self, task: u64, name: String, read_only: bool, attempt: Option<u64>) {
        let client = ClientRecord {
            host: "visitor".into(),
            instance: attempt.map(|_| holdfast_wire::moves::MOVER_INSTANCE.into()).unwrap_or_default(),
            instance_generation: holdfast_types::InstanceGeneration(attempt.unwrap_or(0)),
            ..ClientRecord::default()
        };
        self.start_visitor(task, name, client, read_only, None);
    }

    pub(super) fn browse(&mut self, task: u64, browse: Browse) {
        let instance = browsing::instance(browse.parent);
        let client = ClientRecord { host: "visitor".into(), instance, ..ClientRecord::default() };
        self.start_visitor(task, String::new(), client, true, Some(browse));
    }

    /// Makes the next read reach a storage node.
    pub(super) fn empty_visitors_cache(&mut self) {
        let actor = self.operator().usual_host;
        if let Some(core) = &mut self.visitor(actor).core {
            // The first call only marks what was used.
            core.trim_read_cache();
            core.trim_read_cache();
        }
    }

    fn start_visitor(
        &mut self,
        task: u64,
        name: String,
        client: ClientRecord,
        read_only: bool,
        browse: Option<Browse>,
    ) {
        let (actor, seed) = (self.operator().visitor_of(task), self.operator().prng.next_u64());
        let config = Config {
            read_only,
            browse,
            read_ahead_bytes: 64 * KIB,
            request_bytes: 64 * KIB,
            kernel: Some(format!("{}/1", seed % 6)),
            bugs: InjectedBugs::of(self.setup.bug),
            ..Config::new(name, client, (1..=3).map(ServerId).collect(), seed.into())
        };
        let core = ClientCore::new(config, self.world.local_now(actor), seed);
        *self.visitor(actor) = Visitor { core: Some(core), ..Visitor::default() };
        self.visitor_call(task, Call::Mount);
    }

    pub(super) fn visitor_call(&mut self, task: u64, call: Call) {
        let actor = self.operator().visitor_of(task);
        self.visitor_input(actor, Input::Call { id: CallId(task), call });
    }

    fn visitor_input(&mut self, actor: Actor, input: Input) {
        self.note(actor, &input);
        let (now, mut effects) = (self.world.local_now(actor), Vec::new());
        let operator = self.operator();
        let Some(core) = operator.visitors.get_mut(&actor).and_then(|visitor| visitor.core.as_mut()) else { return };
        core.step(now, input, &mut effects);
        operator.sessions.extend(core.session());
        for effect in effects {
            self.note_effect(actor, &effect);
            self.visitor_effect((actor, now), effect);
        }
    }

    fn visitor_effect(&mut self, (actor, now): (Actor, Instant), effect: Effect) {
        match effect {
            Effect::SendMetadata { ticket, server, envelope, deadline, .. } => {
                let (call, to) = (self.next_call(), self.servers[slot_of(server)].actor);
                self.visitor(actor).asked.insert(call, Asked { ticket, to, chunk: None });
                self.send(actor, to, Body::Ask { call, envelope: Box::new(envelope), patience: deadline.since(now) });
                self.world.at_local(actor, deadline, Local::CallTimeout { call });
            }
            Effect::SendChunk { ticket, call, deadline } => {
                let to = self.nodes[call.node.0 as usize - 1].actor;
                let ((request, pieces), call) = (call.seal(), self.next_call());
                let (request, payload) = (Box::new(request), Data { pieces }.into_bytes());
                self.visitor(actor).asked.insert(call, Asked { ticket, to, chunk: Some(request.clone()) });
                self.send(actor, to, Body::Chunk { call, request, payload, patience: deadline.since(now) });
                self.world.at_local(actor, deadline, Local::CallTimeout { call });
            }
            Effect::Forget { ticket } => self.visitor(actor).asked.retain(|_, asked| asked.ticket != ticket),
            Effect::Complete { id, result } => self.call_returned(id.0, result),
            Effect::SetTimer { at } => {
                self.visitor(actor).timer = Some(at);
                self.world.at_local(actor, at, Local::ClientTimer { due: at });
            }
            Effect::Notify(Notice::VolumeRecalled { event }) => {
                self.world.at_local(actor, now, Local::Invalidated { event });
            }
            Effect::Notify(Notice::WriteLost { inode, error: ClientError::Damaged, .. })
                if self.losses.has_hit(inode) => {}
            // A lack of space may fail a write, but none that has returned.
            Effect::Notify(Notice::WriteLost { error, is_acknowledged: false, .. })
                if self.operator().album.borrow().excuses.covers(&error) => {}
            Effect::Notify(notice @ (Notice::WriteLost { .. } | Notice::ChangeLost { .. })) => {
                self.fail(format!("snapshots: {notice:?}"));
            }
            Effect::Notify(_) | Effect::Journal(_) | Effect::Expire(_) => {}
        }
    }

    pub(super) fn visitor_message(&mut self, actor: Actor, body: Body) {
        let (Body::Answer { call, .. } | Body::ChunkDone { call, .. }) = body else {
            unreachable!("not a message for a client")
        };
        let Some(Asked { ticket, chunk, .. }) = self.visitor(actor).asked.remove(&call) else { return };
        self.visitor_input(
            actor,
            match (body, chunk) {
                (Body::Answer { answer, .. }, None) => Input::MetadataAnswer { ticket, result: Ok(*answer) },
                (Body::ChunkDone { answer, payload, .. }, Some(request)) => {
                    Input::ChunkAnswer { ticket, result: Ok(ChunkReply::check(&request, answer, payload)) }
                }
                _ => unreachable!("an answer is of its request's kind"),
            },
        );
    }

    pub(super) fn visitor_local(&mut self, actor: Actor, what: Local) {
        match what {
            Local::CallTimeout { call } => self.visitor_unanswered(actor, call, Failure::TimedOut),
            Local::ClientTimer { due } => {
                if self.visitor(actor).timer.take_if(|at| *at == due).is_some() {
                    self.visitor_input(actor, Input::Tick);
                }
            }
            Local::Invalidated { event } => self.visitor_input(actor, Input::Invalidated { event }),
            other => unreachable!("not an event for the operator: {other:?}"),
        }
    }

    fn visitor_unanswered(&mut self, actor: Actor, call: u64, failure: Failure) {
        let Some(Asked { ticket, chunk, .. }) = self.visitor(actor).asked.remove(&call) else { return };
        self.visitor_input(
            actor,
            match chunk {
                Some(_) => Input::ChunkAnswer { ticket, result: Err(failure) },
                None => Input::MetadataAnswer { ticket, result: Err(failure) },
            },
        );
    }

    pub(super) fn visitor_broken(&mut self, actor: Actor, peer: Actor) {
        let lost = self.visitor(actor).asked.iter().filter(|(_, asked)| asked.to == peer);
        let lost: Vec<u64> = lost.map(|(call, _)| *call).collect();
        lost.into_iter().for_each(|call| self.visitor_unanswered(actor, call, Failure::Unreachable));
    }
}
