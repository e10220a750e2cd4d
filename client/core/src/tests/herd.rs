//! A thousand clients whose metadata service was away for a while. All that they could not do meanwhile is asked for when it is back: it must not
//! be so much at once that it fails again, and no mount may lose its session over it.

use super::fake::Service;
use super::world::config;
use crate::{Call, CallId, ClientCore, Effect, Failure, Input, Notice, Ticket};
use holdfast_types::limits::SESSION_TTL;
use holdfast_types::prng::Prng;
use holdfast_types::{InodeId, Instant, LogIndex, ServerId, Term};
use holdfast_wire::metadata::{Answer, Envelope, MetadataError, Request};
use holdfast_wire::namespace::SetAttributes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

const CLIENTS: usize = 1000;
/// Callers of each client. Each asks for a change, waits for it, and thinks for up to so long before the next: 4,000 changes a second in all.
const CALLERS: usize = 32;
const THINKING: Duration = Duration::from_secs(16);
/// What a request costs the leader, who can do five times as much.
const WORK: Duration = Duration::from_micros(50);
/// What it costs a server to say that it does not lead.
const REFUSAL: Duration = Duration::from_micros(5);
/// Requests are counted by the time in which they arrive.
const WINDOW: Duration = Duration::from_millis(20);
/// What the leader can do in it.
const WINDOW_WORK: u32 = (WINDOW.as_micros() / WORK.as_micros()) as u32;

/// The metadata servers, all three on one processor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Servers {
    /// One of them leads.
    Serving,
    /// They answer, but none leads: the others that are needed for that are away.
    Leaderless,
    /// They do nothing at all. What reaches them is there when they go on.
    Frozen,
}

struct Client {
    core: ClientCore,
    /// The service, as far as it is about this client.
    service: Service,
    timer: Option<Instant>,
    /// Calls without an answer, and when they were made.
    calls: BTreeMap<CallId, Instant>,
    call_next: u64,
    /// When the leader heard its last renewal.
    heard: Instant,
}

/// A request: of which client, and under which ticket.
type Key = (usize, Ticket);

struct Message {
    key: Key,
    server: ServerId,
    envelope: Box<Envelope>,
    deadline: Instant,
}

enum Event {
    Call(usize),
    Tick(usize, Instant),
    Arrival(Message),
    /// The servers are done with a request.
    Served(Message),
    /// What is held until something happens must be answered, for nothing has.
    Due(Key),
    Answer(Key, Box<Result<Answer, Failure>>),
}

struct Herd {
    now: Instant,
    events: BTreeMap<(Instant, u64), Event>,
    event_next: u64,
    prng: Prng,
    clients: Vec<Client>,
    /// Requests whose answers are waited for.
    open: BTreeSet<Key>,
    servers: Servers,
    leader: ServerId,
    queue: VecDeque<Message>,
    busy: bool,
    held: BTreeMap<Key, Message>,
    /// Requests that have arrived in this window.
    arrived: u32,
}

impl Herd {
    /// Clients that mount within the first second.
    fn new() -> Self {
        let now = Instant(1_000_000_000);
        let client = |number| Client {
            core: ClientCore::new(config(), now, number),
            service: Service::new(),
            timer: None,
            calls: BTreeMap::new(),
            call_next: 1,
            heard: now,
        };
        let mut herd = Self {
            now,
            events: BTreeMap::new(),
            event_next: 0,
            prng: Prng::new(7),
            clients: (0..CLIENTS as u64).map(client).collect(),
            open: BTreeSet::new(),
            servers: Servers::Serving,
            leader: ServerId(1),
            queue: VecDeque::new(),
            busy: false,
            held: BTreeMap::new(),
            arrived: 0,
        };
        for client in 0..CLIENTS {
            let at = herd.within(Duration::from_secs(1));
            herd.clients[client].timer = Some(at);
            herd.post(at, Event::Tick(client, at));
            for _ in 0..CALLERS {
                let at = herd.within(THINKING);
                herd.post(at, Event::Call(client));
            }
        }
        herd
    }

    /// A time within the next so long.
    fn within(&mut self, most: Duration) -> Instant {
        self.now + Duration::from_nanos(self.prng.below(most.as_nanos() as u64))
    }

    fn post(&mut self, at: Instant, event: Event) {
        self.event_next += 1;
        self.events.insert((at.max(self.now), self.event_next), event);
    }

    /// A message arrives a little later.
    fn send(&mut self, event: Event) {
        let at = self.within(Duration::from_micros(300)) + Duration::from_micros(100);
        self.post(at, event);
    }

    fn run_for(&mut self, time: Duration) {
        let until = self.now + time;
        while let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= until) {
            self.now = next.key().0;
            let event = next.remove();
            self.happen(event);
        }
        self.now = until;
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Call(client) => {
                let Client { calls, call_next, .. } = &mut self.clients[client];
                let id = CallId(*call_next);
                *call_next += 1;
                calls.insert(id, self.now);
                let set = SetAttributes { mode: Some(0o755), ..SetAttributes::default() };
                self.step(client, Input::Call { id, call: Call::SetAttributes { inode: InodeId::ROOT, set } });
            }
            Event::Tick(client, at) => {
                if self.clients[client].timer.take_if(|timer| *timer == at).is_some() {
                    self.step(client, Input::Tick);
                }
            }
            Event::Arrival(message) => {
                self.arrived += 1;
                self.queue.push_back(message);
                self.serve();
            }
            Event::Served(message) => {
                self.busy = false;
                match self.servers {
                    Servers::Frozen => self.queue.push_front(message),
                    Servers::Serving | Servers::Leaderless => self.answer(message),
                }
                self.serve();
            }
            Event::Due(key) => {
                let Some(mut message) = self.held.remove(&key) else { return };
                match &mut message.envelope.request {
                    Request::Renew { wait, .. } | Request::GetMap { wait, .. } => *wait = false,
                    other => panic!("held: {other:?}"),
                }
                self.queue.push_back(message);
                self.serve();
            }
            Event::Answer(key, result) => {
                if self.open.remove(&key) {
                    self.step(key.0, Input::MetadataAnswer { ticket: key.1, result: *result });
                }
            }
        }
    }

    fn step(&mut self, client: usize, input: Input) {
        let mut effects = Vec::new();
        self.clients[client].core.step(self.now, input, &mut effects);
        for effect in effects {
            match effect {
                Effect::SendMetadata { ticket, server, envelope, deadline, .. } => {
                    let key = (client, ticket);
                    self.open.insert(key);
                    self.send(Event::Arrival(Message { key, server, envelope: Box::new(envelope), deadline }));
                    self.post(deadline, Event::Answer(key, Box::new(Err(Failure::TimedOut))));
                }
                Effect::Forget { ticket } => drop(self.open.remove(&(client, ticket))),
                Effect::Complete { id, result } => {
                    result.expect("a change that nothing speaks against");
                    self.clients[client].calls.remove(&id);
                    let at = self.within(THINKING);
                    self.post(at, Event::Call(client));
                }
                Effect::SetTimer { at } => {
                    self.clients[client].timer = Some(at);
                    self.post(at, Event::Tick(client, at));
                }
                Effect::Notify(notice) => assert!(!matches!(notice, Notice::SessionOver { .. }), "{notice:?}"),
                Effect::Journal(_) | Effect::SendChunk { .. } | Effect::Expire(_) => {
                    unreachable!("no mount has an open file or a journal")
                }
            }
        }
    }

    /// The servers take the next request, one at a time. One that was cancelled costs nothing.
    fn serve(&mut self) {
        if self.busy || self.servers == Servers::Frozen {
            return;
        }
        while let Some(message) = self.queue.pop_front() {
            if self.open.contains(&message.key) && self.now < message.deadline {
                let leads = self.servers == Servers::Serving && message.server == self.leader;
                self.busy = true;
                return self.post(self.now + if leads { WORK } else { REFUSAL }, Event::Served(message));
            }
        }
    }

    fn answer(&mut self, message: Message) {
        let client = &mut self.clients[message.key.0];
        if self.servers == Servers::Leaderless {
            let result = Err(MetadataError::NotLeader { hint: None });
            let answer = Answer { term: Term(0), applied: LogIndex(0), result, leased: None, delegated: None };
            return self.send(Event::Answer(message.key, Box::new(Ok(answer))));
        }
        if message.server == self.leader && matches!(message.envelope.request, Request::Renew { .. }) {
            client.heard = self.now;
        }
        match client.service.metadata(message.server, &message.envelope) {
            Some(answer) => self.send(Event::Answer(message.key, Box::new(Ok(answer)))),
            None => {
                let margin = Duration::from_millis(100);
                self.post(message.deadline - margin, Event::Due(message.key));
                self.held.insert(message.key, message);
            }
        }
    }

    /// The servers serve no longer. If they can still speak, they tell the mounts that wait for events.
    fn stop(&mut self, servers: Servers) {
        self.servers = servers;
        if servers == Servers::Leaderless {
            self.queue.extend(std::mem::take(&mut self.held).into_values());
            self.serve();
        }
    }

    /// They do again; if they had no leader they have another one.
    fn go_on(&mut self) {
        if std::mem::replace(&mut self.servers, Servers::Serving) == Servers::Leaderless {
            self.leader = ServerId(2);
            for client in &mut self.clients {
                client.service.leader = Some(self.leader);
                client.service.term += 1;
            }
        }
        self.serve();
    }

    /// Whether every mount was heard, and had an answer to all that was asked, since a time.
    fn is_well(&self, since: Instant) -> bool {
        self.clients.iter().all(|client| client.heard > since && client.calls.values().all(|made| *made > since))
    }
}

/// What the servers meet when they are back.
#[derive(Debug, Default)]
struct Return {
    /// The most requests that arrive within a window.
    arrive: u32,
    /// The most requests that wait for their turn.
    wait: usize,
    /// How long it takes until every mount was heard, and has an answer to all that was asked meanwhile.
    lasts: Duration,
}

fn come_back(servers: Servers, away: Duration) -> Return {
    let mut herd = Herd::new();
    herd.run_for(Duration::from_secs(4));
    herd.stop(servers);
    herd.run_for(away);
    herd.go_on();
    let since = herd.now;
    let mut found = Return::default();
    while !herd.is_well(since) {
        herd.arrived = 0;
        herd.run_for(WINDOW);
        let waits = herd.queue.iter().filter(|message| herd.open.contains(&message.key)).count();
        found.arrive = found.arrive.max(herd.arrived);
        found.wait = found.wait.max(waits);
        found.lasts = herd.now.since(since);
        assert!(found.lasts < Duration::from_secs(60), "{servers:?} for {away:?}: some are never served");
    }
    found
}

/// Without jitter 2,400 requests arrive within a window. Without a budget it is 2,000, and up to 35,000 wait.
#[test]
fn a_thousand_clients_come_back_as_fast_as_they_are_served() {
    let short = Duration::from_secs(5);
    let long = SESSION_TTL + Duration::from_secs(5);
    // Servers that were frozen have in hand what was sent to them meanwhile, and name the leader to those who did not ask it, all at once.
    for (servers, away, arrive_max) in [
        (Servers::Leaderless, short, 2 * WINDOW_WORK),
        (Servers::Leaderless, long, 2 * WINDOW_WORK),
        (Servers::Frozen, short, 5 * WINDOW_WORK),
        (Servers::Frozen, long, 5 * WINDOW_WORK),
    ] {
        let found = come_back(servers, away);
        assert!(found.arrive <= arrive_max, "{servers:?} for {away:?}: {found:?}");
        assert!(found.wait as u32 * WORK < Duration::from_millis(500), "{servers:?} for {away:?}: {found:?}");
        // What a new leader fences is silent for longer, counted from when it leads.
        assert!(found.lasts < SESSION_TTL / 3, "{servers:?} for {away:?}: {found:?}");
    }
}
