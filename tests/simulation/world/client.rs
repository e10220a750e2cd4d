//! A simulated client: the real core, and a stand-in for the shell in `client/shell`. Its script chooses the calls.

use super::check_requests::{MountWitness, Sent};
use super::kernel::Kernel;
use super::net::Body;
use super::pages::Pages;
use super::script::{Script, State};
use super::slots::slot_of;
use super::{Local, Phase, Sim, VOLUME};
use holdfast_client_core::disk_cache::CachedRead;
use holdfast_client_core::recovery_journal::{Change, JournalRecords, Key, Kind};
use holdfast_client_core::{
    Call, CallId, ChunkCall, ChunkReply, ClientCore, ClientError, Config, Effect, Expired, Failure, GrownFile,
    HandleId, Heard, Input, LostFile, Notice, OpenMode, Reopened, Reply, Ticket,
};
use holdfast_sim::{Actor, Latency, WorldTime};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::prng::mix;
use holdfast_types::size::KIB;
use holdfast_types::{InjectedBugs, InodeId, Instant, Sequence, ServerId, SessionId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest};
use holdfast_wire::metadata::{Answer, ClientRecord, Envelope, MetadataError, Request, Response};
use holdfast_wire::namespace::{FileKind, Mutation, NamespaceError, Outcome, Query};
use holdfast_wire::predecessor::Predecessor;
use std::collections::BTreeMap;
use std::time::Duration;

/// A client and its current mount, if any.
pub(super) struct Client {
    pub(super) actor: Actor,
    pub(super) mount: Option<Mount>,
    pub(super) script: Script,
    pub(super) mounts: u64,
    /// The number of its host. The storage node with this id runs there too, if there is one.
    pub(super) host: u64,
    /// What its next mount finds in its host's records.
    pub(super) predecessors: Vec<Predecessor>,
    /// A scenario's changes to the configuration of its mounts.
    pub(super) tune: fn(Config) -> Config,
    /// The answer to a scenario's `Input::AwaitChanges`.
    pub(super) changes: Option<holdfast_wire::changes::Changes>,
}

/// The state of one mount.
pub(super) struct Mount {
    pub(super) core: ClientCore,
    /// Index among all mounts of the run.
    pub(super) number: usize,
    /// Unanswered requests, by call id.
    asked: BTreeMap<u64, Asked>,
    tickets: BTreeMap<Ticket, u64>,
    timer: Option<Instant>,
    call_next: u64,
    /// The script's calls in flight, each with its record index and waiting slot.
    pub(super) calls: BTreeMap<CallId, (usize, usize)>,
    pub(super) config: Config,
    /// The recovery journal, which outlives the worker.
    memory: JournalRecords,
    /// Handles that applications hold.
    open: BTreeMap<HandleId, (InodeId, OpenMode)>,
    /// Number of earlier workers, and steps taken by the current one.
    pub(super) restarts: u64,
    steps: u64,
    kernel: Kernel,
    pub(super) pages: Pages,
    raised: BTreeMap<InodeId, u64>,
    /// How many notices have raised sizes.
    pub(super) raises: u64,
    pub(super) witness: MountWitness,
}

/// A worker with a recovery journal is killed in one of this many steps, partway through its effects. That happens a
/// few times per seed.
const KILLED_ONE_IN: u64 = 1000;
/// The same rate for a new worker, which is still recovering its predecessor's state.
const KILLED_YOUNG_ONE_IN: u64 = 60;
const YOUNG: u64 = 30;
/// How long the shell takes to raise sizes. Longer than a round trip, so that an early confirmation shows.
const RAISE_TIME: Duration = Duration::from_millis(5);

impl Mount {
    /// Records a call's reply, so that the call is not replayed and the caller knows the handle that it opened.
    fn ended(&mut self, id: CallId, call: &Call, result: &Result<Reply, ClientError>) {
        if let (
            Call::Open { mode, .. } | Call::Create { open: Some(mode), .. },
            Ok(Reply::Opened { handle, attributes, .. } | Reply::Created { attributes, handle: Some(handle), .. }),
        ) = (call, result)
        {
            self.open.insert(*handle, (attributes.inode, *mode));
        }
        if let Call::Release { handle } = call {
            self.open.remove(handle);
        }
        self.memory.apply(Change::Forget(Kind::Request, id.0));
        self.witness.on_return(call, result.as_ref().ok());
    }

    /// Whether it keeps a recovery journal, and that lacks a record.
    pub(super) fn lacks_record(&self, key: Key) -> bool {
        self.config.keeps_journal && self.memory.get(key).is_none()
    }

    /// The files that have a write in flight.
    pub(super) fn written_files(&self) -> impl Iterator<Item = InodeId> {
        self.asked.values().filter_map(|asked| match &asked.what {
            What::Chunk(request, 1..) => request.op.chunk().map(|chunk| chunk.inode),
            _ => None,
        })
    }

    pub(super) fn is_releasing_volume(&self) -> bool {
        self.asked.values().any(|asked| matches!(asked.what, What::VolumeRelease))
    }

    /// Whether an orchestrator created this mount for an instance.
    pub(super) fn has_instance(&self) -> bool {
        !self.config.client.instance.is_empty()
    }

    pub(super) fn is_exclusive(&self) -> bool {
        self.config.client.exclusive
    }

    /// The size to which the last notice has raised the kernel's size of a file.
    pub(super) fn raised_size(&self, inode: InodeId) -> Option<u64> {
        self.raised.get(&inode).copied()
    }

    pub(super) fn next_call(&self) -> u64 {
        self.call_next
    }
}

struct Asked {
    ticket: Ticket,
    to: Actor,
    what: What,
    sent: Sent,
    /// For a read through the disk cache, with its timeout.
    cached: Option<(CachedRead, Duration)>,
}

enum What {
    Mutation(SessionId, Sequence),
    Query(usize),
    /// A lease renewal, with the time at which it was sent.
    Renewal(WorldTime),
    VolumeRelease,
    Other,
    /// A chunk request, with its payload size.
    Chunk(Box<ChunkRequest>, usize),
}

impl Sim {
    /// Starts a mount on a client.
    pub(super) fn mount(&mut self, at: usize) {
        let actor = self.clients[at].actor;
        let now = self.world.local_now(actor);
        self.clients[at].mounts += 1;
        let nonce = u128::from(mix(self.seed ^ mix(at as u64 ^ (self.clients[at].mounts << 8))));
        let mut servers: Vec<ServerId> = (1..=3).map(ServerId).collect();
        self.prng.shuffle(&mut servers);
        let (instance, instance_generation) = self.draw_instance(at);
        let host = format!("host-{at}");
        let exclusive = self.draw_exclusive(at);
        let record = ClientRecord { host, instance, instance_generation, exclusive, ..ClientRecord::default() };
        // Some runs mix in mounts that write without turns, as those of release 0.5.0 do.
        let hands_over_files = self.setup.hands_over_files && !(self.setup.runs_programs && at == 1);
        let config = Config {
            write_buffer_bytes: 256 * KIB,
            read_cache_bytes: 256 * KIB,
            metadata_cache_entries: if (at as u64 + self.clients[at].mounts).is_multiple_of(3) { 32 } else { 1000 },
            flush_bytes_in_flight: 128 * KIB,
            flush_requests_in_flight: 16,
            mutations_in_flight: 16,
            async_ops_max: *self.prng.pick(&[0, 4, 100]),
            read_ahead_bytes: 64 * KIB,
            request_bytes: 64 * KIB,
            writes_before_turn: 2,
            predecessors: std::mem::take(&mut self.clients[at].predecessors),
            keeps_journal: self.prng.chance(3, 4),
            expires_kernel_cache: true,
            read_only: self.clients[at].script.is_read_only(),
            writes_back_mappings: self.setup.runs_programs || hands_over_files,
            hands_over_files,
            kernel: Some(format!("{}/1", self.clients[at].host)),
            has_disk_cache: self.setup.has_caches && !self.setup.directed,
            bugs: InjectedBugs::of(self.setup.bug),
            ..Config::new(VOLUME, record, servers, nonce)
        };
        let config = (self.clients[at].tune)(config);
        let core = ClientCore::new(config.clone(), now, self.prng.next_u64());
        let number = self.record.mounts.len();
        self.record.mounts.push(Default::default());
        self.clients[at].mount = Some(Mount {
            core,
            number,
            asked: BTreeMap::new(),
            tickets: BTreeMap::new(),
            timer: None,
            call_next: 1,
            calls: BTreeMap::new(),
            config,
            memory: JournalRecords::default(),
            open: BTreeMap::new(),
            restarts: 0,
            steps: 0,
            kernel: Kernel::default(),
            pages: Pages::default(),
            raised: BTreeMap::new(),
            raises: 0,
            witness: MountWitness::default(),
        });
        self.call(at, super::script::LIFE, Call::Mount);
    }

    /// Crashes a client without flushing.
    pub(super) fn crash_client(&mut self, at: usize) {
        if let Some(mount) = self.clients[at].mount.take() {
            self.record.mounts[mount.number].over = true;
        }
    }

    /// Starts an application call.
    pub(super) fn call(&mut self, at: usize, slot: usize, call: Call) {
        let (order, now, seen) = (self.record.order(), self.world.now(), self.record.seen);
        let local = self.world.local_now(self.clients[at].actor);
        let Some(mount) = &mut self.clients[at].mount else { return };
        let id = CallId(mount.call_next);
        mount.call_next += 1;
        mount.calls.insert(id, (self.record.calls.len(), slot));
        self.record.calls.push(super::record::CallRecord {
            client: at,
            mount: mount.number,
            call: call.clone(),
            invoked: order,
            invoked_at: now,
            seen,
            early: mount.core.async_ops().0,
            returned: None,
        });
        let written =
            if let Call::Write { handle, .. } = call { mount.open.get(&handle).map(|open| open.0) } else { None };
        mount.witness.on_call(self.record.calls.len() - 1, &call, written);
        mount.kernel.used(&mount.open, &call);
        if let Some(result) = mount.kernel.answer(local, &call) {
            self.stats.believed += 1;
            return self.client_effect(at, Effect::Complete { id, result });
        }
        let input = match mount.config.keeps_journal {
            true => Input::Request { request: id.0, id, call },
            false => Input::Call { id, call },
        };
        self.client_input(at, input);
    }

    pub(super) fn client_input(&mut self, at: usize, input: Input) {
        if !self.client_step(at, input) {
            self.resume(at);
        }
    }

    /// Runs one step of a core. Returns false if the worker was killed partway through the effects.
    fn client_step(&mut self, at: usize, input: Input) -> bool {
        let actor = self.clients[at].actor;
        self.note(actor, &input);
        let now = self.world.local_now(actor);
        let Some(mount) = &mut self.clients[at].mount else { return true };
        let mut effects = std::mem::take(&mut self.room.client);
        let (before, session) = (mount.core.served_under_leases(), mount.core.session());
        mount.core.step(now, input, &mut effects);
        if session.is_some() && mount.core.session() != session {
            mount.witness = MountWitness::of_heir();
        }
        holdfast_client_core::invariants::check(&mount.core);
        let served = mount.core.served_under_leases();
        (self.stats.served, self.stats.read) =
            (self.stats.served + served.0 - before.0, self.stats.read + served.1 - before.1);
        mount.steps += 1;
        let may_die = self.phase == Phase::Hostile && mount.config.keeps_journal && self.setup.kills_workers;
        let one_in = if mount.steps < YOUNG { KILLED_YOUNG_ONE_IN } else { KILLED_ONE_IN };
        let killed_at = (may_die && self.prng.chance(1, one_in)).then(|| self.prng.below(effects.len() as u64 + 1));
        let done = killed_at.map_or(usize::MAX, |at| at as usize);
        self.follow_session(at);
        for effect in effects.drain(..).take(done) {
            self.note_effect(actor, &effect);
            self.client_effect(at, effect);
        }
        self.room.client = effects;
        killed_at.is_none()
    }

    /// Restarts a mount's worker, which keeps unflushed writes and drops the read cache.
    pub(super) fn forget_what_was_read(&mut self, at: usize) {
        let running = self.world.is_running(self.clients[at].actor);
        if running && self.clients[at].mount.as_ref().is_some_and(|mount| mount.config.keeps_journal) {
            self.resume(at);
        }
    }

    /// Whether a client's mount has a recovery journal, from which a new worker can resume.
    pub(super) fn is_remembered(&self, at: usize) -> bool {
        self.clients[at].mount.as_ref().is_some_and(|mount| mount.config.keeps_journal)
    }

    /// Resumes a mount in a new worker after the old one was killed. The new worker may be killed too. Messages already
    /// sent stay in flight.
    fn resume(&mut self, at: usize) {
        loop {
            let actor = self.clients[at].actor;
            let (now, seed) = (self.world.local_now(actor), self.prng.next_u64());
            let Some(mount) = &mut self.clients[at].mount else { return };
            self.stats.cores_killed += 1;
            self.stats.cores_killed_young += u64::from(mount.steps < YOUNG && mount.restarts > 0);
            let held = |(handle, (inode, mode)): (&HandleId, &(InodeId, OpenMode))| Reopened {
                handle: *handle,
                inode: *inode,
                mode: *mode,
            };
            let handles = mount.open.iter().map(held).collect();
            match ClientCore::successor(mount.config.clone(), mount.memory.clone(), handles, now, seed) {
                Ok(core) => mount.core = core,
                Err(error) => return self.fail(format!("cannot read the recovery journal: {error}")),
            }
            (mount.asked, mount.tickets, mount.timer) = (BTreeMap::new(), BTreeMap::new(), None);
            (mount.steps, mount.restarts, mount.witness) = (0, mount.restarts + 1, MountWitness::of_heir());
            let again = |(id, (record, _)): (&CallId, &(usize, usize))| Input::Request {
                request: id.0,
                id: *id,
                call: self.record.calls[*record].call.clone(),
            };
            let inputs: Vec<Input> = mount.calls.iter().map(again).chain([Input::AllCalled]).collect();
            if inputs.into_iter().all(|input| self.client_step(at, input)) {
                return;
            }
        }
    }

    fn client_effect(&mut self, at: usize, effect: Effect) {
        let actor = self.clients[at].actor;
        let now = self.world.local_now(actor);
        let Some(mount) = &mut self.clients[at].mount else { return };
        match effect {
            Effect::Journal(changes) => changes.into_iter().for_each(|change| mount.memory.apply(change)),
            Effect::SendMetadata { ticket, server, envelope, deadline, .. } => {
                let to = self.servers[slot_of(server)].actor;
                let is_first = !self.record.mutations.contains_key(&(envelope.session, envelope.sequence));
                let checked = self.check_request(at, &envelope, is_first);
                self.require_rule(checked);
                let what = match self.metadata_asked(&envelope) {
                    Ok(what) => what,
                    Err(reason) => return self.fail(reason),
                };
                if matches!(envelope.request, Request::Query(Query::Paused { .. })) {
                    self.pausing(at);
                }
                let call = self
                    .enter(at, Asked { ticket, to, what, sent: Sent::of(&envelope, self.world.now()), cached: None });
                let patience = deadline.since(now);
                if !self.loses(&envelope.request, is_first) {
                    self.send(actor, to, Body::Ask { call, envelope: Box::new(envelope), patience });
                }
                self.after_local(actor, patience, Local::CallTimeout { call });
            }
            Effect::SendChunk { ticket, call, deadline } => {
                let read = self.caches.look_up(self.clients[at].host, &call);
                self.send_chunk(at, ticket, read.as_ref().map_or(call, CachedRead::call), read, deadline.since(now));
            }
            Effect::Expire(expired) => {
                mount.kernel.expire(&expired);
                self.check_pages(at, &expired);
            }
            Effect::Forget { ticket } => {
                if let Some(call) = mount.tickets.remove(&ticket)
                    && let Some(asked) = mount.asked.remove(&call)
                {
                    self.send(actor, asked.to, Body::Cancel { call });
                }
            }
            Effect::Complete { id, result } => {
                if let Some((record, slot)) = mount.calls.remove(&id) {
                    let number = mount.number;
                    let call = &self.record.calls[record].call;
                    mount.ended(id, call, &result);
                    mount.kernel.used(&mount.open, call);
                    mount.kernel.changed(&mount.core, call);
                    mount.kernel.told(now, &mount.core, &result);
                    if let Ok(Reply::Opened { attributes, keep_cache, .. }) = &result {
                        let lease = mount.core.page_lease(now, attributes.inode);
                        mount.pages.opened(lease, attributes.inode, *keep_cache, self.calls_next);
                    }
                    let (early, unmade) = mount.core.async_ops();
                    let synced = result.is_ok() && matches!(call, Call::Fsync { .. }) && mount.core.longer_files() > 0;
                    if unmade > 0 {
                        self.answered_with_changes_unmade(at);
                    } else if synced {
                        self.synced_before_told(at);
                    }
                    let (order, at_time, newest) = (self.record.order(), self.world.now(), self.truth[1].newest());
                    self.record.calls[record].returned =
                        Some(super::record::Returned { order, at: at_time, newest, early, result });
                    self.completed(at, number, record, slot);
                }
            }
            Effect::Notify(notice) => self.noticed(at, notice),
            Effect::SetTimer { at: due } => {
                mount.timer = Some(due);
                self.world.at_local(actor, due, Local::ClientTimer { due });
            }
        }
    }

    fn send_chunk(&mut self, at: usize, ticket: Ticket, call: ChunkCall, read: Option<CachedRead>, patience: Duration) {
        let actor = self.clients[at].actor;
        let to = self.nodes[call.node.0 as usize - 1].actor;
        let (request, pieces) = call.seal();
        self.stats.patches += u64::from(matches!(request.op, ChunkOp::Patch { .. }));
        let payload = holdfast_client_core::Data { pieces }.into_bytes();
        let request = Box::new(request);
        let checked = self.check_chunk_request(at, &request);
        self.require_rule(checked);
        let what = What::Chunk(request.clone(), payload.len());
        let name = self
            .enter(at, Asked { ticket, to, what, sent: Sent::default(), cached: read.map(|read| (read, patience)) });
        self.changing(at, to, &request, payload.len());
        self.send(actor, to, Body::Chunk { call: name, request, payload, patience });
        self.after_local(actor, patience, Local::CallTimeout { call: name });
    }

    /// In the home workload, loses some commits of asynchronous operations, so that recalls meet uncommitted ones. Some
    /// runs lose each first request for the leases of a replay, so that other hosts write between a resume and its replay.
    fn loses(&mut self, request: &Request, is_first: bool) -> bool {
        if matches!(request, Request::Mutate(Mutation::Regain(_) | Mutation::RegainShared(..))) {
            return is_first && self.setup.delays_replays;
        }
        let is_hostile = self.setup.visit_one_in.is_some() && !self.setup.directed && self.phase == Phase::Hostile;
        is_hostile && matches!(request, Request::Mutate(Mutation::AsyncOps { .. })) && self.prng.chance(1, 10)
    }

    /// Records a request before it is sent.
    fn metadata_asked(&mut self, envelope: &Envelope) -> Result<What, String> {
        let Envelope { session, sequence, term, ref request, .. } = *envelope;
        let now = self.world.now();
        Ok(match request {
            Request::Mutate(mutation) => {
                self.logs.check_told(mutation)?;
                self.stats.size_batches +=
                    u64::from(matches!(mutation, Mutation::CommitSizes { sizes } if sizes.len() > 1));
                self.stats.sized_closes += u64::from(matches!(mutation, Mutation::CommitAndClose(_)));
                if let Mutation::Stage { inodes } = mutation {
                    self.stats.staged += inodes.len() as u64;
                }
                self.record.asked(now, (session, sequence), mutation)?;
                What::Mutation(session, sequence)
            }
            // Their answers are advisory, and not linearizable reads.
            Request::Query(Query::AwaitGrowth { .. } | Query::Spent(_)) => What::Other,
            Request::Query(
                Query::AwaitChanges { .. } | Query::AwaitChangesOf { .. } | Query::ReportWrites(_) | Query::Peek(_),
            ) => What::Other,
            // The model of the page cache checks its answer.
            Request::Query(Query::Revalidate { .. }) => What::Other,
            Request::Query(query) => {
                let invoked = self.record.order();
                let query = query.clone();
                let is_leased = term.0 > 0;
                self.record.queries.push(super::record::QueryRecord {
                    session,
                    query,
                    is_leased,
                    invoked,
                    returned: None,
                });
                What::Query(self.record.queries.len() - 1)
            }
            Request::Renew { unused, .. } => {
                self.stats.given_back += unused.len() as u64;
                What::Renewal(now)
            }
            Request::ReleaseVolume { .. } => What::VolumeRelease,
            _ => What::Other,
        })
    }

    fn enter(&mut self, at: usize, asked: Asked) -> u64 {
        let call = self.next_call();
        if let Some(mount) = &mut self.clients[at].mount {
            mount.tickets.insert(asked.ticket, call);
            mount.asked.insert(call, asked);
        }
        call
    }

    fn noticed(&mut self, at: usize, notice: Notice) {
        let actor = self.clients[at].actor;
        match notice {
            Notice::VolumeRecalled { event } => {
                if self.clients[at].mount.as_ref().is_some_and(Mount::is_exclusive) {
                    return self.fail(format!("client {at} is exclusive, but its volume lease was recalled"));
                }
                self.check_pages(at, &Expired::All);
                self.stats.recalls += 1;
                let delay = Latency::between(Duration::from_millis(1), Duration::from_millis(50));
                self.world.after(actor, delay.sample(&mut self.prng), Local::Invalidated { event });
            }
            Notice::SessionOver { unmounted, lost_bytes, lost_changes, reason, .. } => {
                if self.setup.directed && self.clients[at].script.state == State::Mounting {
                    return self.fail(format!("client {at} could not mount: {reason}"));
                }
                if let Some(session) = self.session_of(at).filter(|session| !unmounted && !self.was_ended(*session))
                    && self.clients[at].script.state == State::Live
                {
                    return self.fail(format!("client {at} was told that {session} has ended, but it has not"));
                }
                if let Some(mount) = &self.clients[at].mount {
                    let record = &mut self.record.mounts[mount.number];
                    (record.over, record.clean) = (true, unmounted);
                    self.stats.lost_bytes += lost_bytes;
                    self.stats.early_lost += lost_changes as u64;
                    self.world.after(actor, Duration::ZERO, Local::MountOver { number: mount.number });
                }
            }
            Notice::WriteBackMappings { inode } => {
                if let Some(number) = self.clients[at].mount.as_ref().map(|mount| mount.number) {
                    let delay = Latency::between(Duration::from_micros(50), Duration::from_millis(50));
                    self.world.after(actor, delay.sample(&mut self.prng), Local::MappingsWrittenBack { number, inode });
                }
            }
            Notice::HandOver { inode, number } => {
                let Some(mount) = &self.clients[at].mount else { return };
                let worker = (mount.number, mount.restarts);
                let delay = Latency::between(Duration::from_micros(50), Duration::from_millis(5));
                self.world.after(actor, delay.sample(&mut self.prng), Local::HandedOver { worker, inode, number });
            }
            Notice::WriteLost { inode, error: ClientError::Damaged, .. } if self.losses.has_hit(inode) => {}
            // This also reports a write whose own call fails. The jobs check the accepted ones.
            Notice::WriteLost { error: ClientError::Namespace(NamespaceError::Quota), .. }
                if self.setup.fills_volume => {}
            Notice::WriteLost { inode, error, .. } => self.fail(format!("writes of {inode} were lost: {error}")),
            Notice::ChangeLost { change, error } => {
                self.fail(format!("{change} was acknowledged, then refused: {error}"))
            }
            Notice::Grown { event, files } => {
                let Some(mount) = &self.clients[at].mount else { return };
                let worker = (mount.number, mount.restarts);
                self.world.after(actor, RAISE_TIME, Local::Raise { worker, event, files });
            }
            Notice::VolumeGranted => {
                // Later changes pass through the kernel, which keeps its own cache current.
                if let Some(mount) = &mut self.clients[at].mount {
                    mount.kernel = Kernel::default();
                    mount.witness.has_volume = true;
                }
            }
            Notice::Dropped { lost, changes, .. } => {
                self.stats.lost_bytes += lost.iter().map(LostFile::bytes).sum::<u64>();
                self.stats.early_lost += changes as u64;
            }
            Notice::Changes(Heard::Changes { batch, .. }) => self.clients[at].changes = Some(batch),
            Notice::Changes(Heard::Alone(_) | Heard::Unsupported) => {}
            Notice::WriteBack { .. } | Notice::Reachable { .. } | Notice::Refused { .. } | Notice::Resumed { .. } => {}
            // Only a core with an injected bug says so, and the checkers must find that bug by its effect.
            Notice::InvariantBroken { .. } | Notice::Holding { .. } | Notice::TokenWanted { .. } => {}
        }
    }

    /// Gives the kernel the announced sizes. None may reach past the stored records of a log.
    pub(super) fn raise_sizes(&mut self, at: usize, worker: (usize, u64), event: u64, files: &[GrownFile]) {
        let is_same = |mount: &&mut Mount| (mount.number, mount.restarts) == worker;
        let Some(mount) = self.clients[at].mount.as_mut().filter(is_same) else { return };
        mount.raises += 1;
        mount.raised.extend(files.iter().map(|file| (file.inode, file.size)));
        match files.iter().try_for_each(|file| self.logs.check_size(file.inode, file.size)) {
            Ok(()) => self.client_input(at, Input::Raised { event }),
            Err(reason) => self.fail(format!("in an announcement to client {at}: {reason}")),
        }
    }

    pub(super) fn client_timer(&mut self, at: usize, due: Instant) {
        let actor = self.clients[at].actor;
        if self.world.local_now(actor) < due {
            // The clock rate has changed since the timer was set.
            return self.world.at_local(actor, due, Local::ClientTimer { due });
        }
        let Some(mount) = &mut self.clients[at].mount else { return };
        if mount.timer == Some(due) {
            mount.timer = None;
            self.client_input(at, Input::Tick);
        }
    }

    pub(super) fn client_message(&mut self, at: usize, body: Body) {
        match body {
            Body::Answer { call, answer } => self.metadata_answered(at, call, *answer),
            Body::ChunkDone { call, answer, payload } => {
                let Some(asked) = self.leave(at, call) else { return };
                let What::Chunk(request, bytes) = &asked.what else { return };
                if let (ChunkOp::Write { chunk, offset, .. }, ChunkAnswer::Done { .. }) = (&request.op, &answer) {
                    let start = chunk.index.0 * CHUNK_BYTES + u64::from(*offset);
                    self.logs.store(chunk.inode, start, start + *bytes as u64);
                    self.outdate_pages(at, chunk.inode, call);
                }
                let mut reply = ChunkReply::check(request, answer, payload);
                if let Some((read, patience)) = asked.cached {
                    reply = match self.caches.on_reply(self.clients[at].host, read, reply, &mut self.stats) {
                        Ok(reply) => reply,
                        Err(again) => return self.send_chunk(at, asked.ticket, again.call(), Some(*again), patience),
                    };
                }
                self.client_input(at, Input::ChunkAnswer { ticket: asked.ticket, result: Ok(reply) });
            }
            Body::Peer { .. } | Body::Ask { .. } | Body::Chunk { .. } | Body::Cancel { .. } | Body::Group { .. } => {
                unreachable!("not a message for a client")
            }
        }
    }

    fn leave(&mut self, at: usize, call: u64) -> Option<Asked> {
        let mount = self.clients[at].mount.as_mut()?;
        let asked = mount.asked.remove(&call)?;
        mount.tickets.remove(&asked.ticket);
        Some(asked)
    }

    fn metadata_answered(&mut self, at: usize, call: u64, answer: Answer) {
        let Some(asked) = self.leave(at, call) else { return };
        let noted = match asked.what {
            What::Mutation(session, sequence) => self.record.mutated((session, sequence), &answer),
            What::Query(query) => {
                self.record.queried(query, &answer);
                Ok(())
            }
            What::Renewal(_) | What::VolumeRelease | What::Other | What::Chunk(..) => Ok(()),
        };
        if let Err(reason) = noted {
            return self.fail(reason);
        }
        let checked = self.check_metadata_answer(at, asked.sent, &answer);
        self.require_rule(checked);
        let exclusive = self.clients[at].mount.as_ref().is_some_and(Mount::is_exclusive);
        match answer.result {
            Ok(Response::Attached { holds_volume: false, .. }) if exclusive => {
                return self.fail(format!("client {at} is exclusive, but was admitted beside other mounts"));
            }
            Err(MetadataError::MountedElsewhere { .. }) => self.stats.mounts_refused += 1,
            Ok(Response::Outcome(Outcome::Turn { ref attributes } | Outcome::FileTaken { ref attributes, .. })) => {
                match attributes.kind {
                    FileKind::Directory => self.stats.directory_turns += 1,
                    _ => self.stats.append_turns += 1,
                }
            }
            _ => {}
        }
        let renewed = answer.result.is_ok();
        self.client_input(at, Input::MetadataAnswer { ticket: asked.ticket, result: Ok(answer) });
        if let What::Renewal(sent) = asked.what
            && renewed
        {
            self.renewal_heard(at, sent);
        }
    }

    pub(super) fn client_unanswered(&mut self, at: usize, call: u64, failure: Failure) {
        let Some(asked) = self.leave(at, call) else { return };
        let ticket = asked.ticket;
        let input = match asked.what {
            What::Chunk(..) => Input::ChunkAnswer { ticket, result: Err(failure) },
            What::Mutation(..) | What::Query(_) | What::Renewal(_) | What::VolumeRelease | What::Other => {
                Input::MetadataAnswer { ticket, result: Err(failure) }
            }
        };
        self.client_input(at, input);
    }

    pub(super) fn client_broken(&mut self, at: usize, peer: Actor) {
        let Some(mount) = &self.clients[at].mount else { return };
        let lost: Vec<u64> = mount.asked.iter().filter(|(_, asked)| asked.to == peer).map(|(call, _)| *call).collect();
        for call in lost {
            self.client_unanswered(at, call, Failure::Unreachable);
        }
    }
}
