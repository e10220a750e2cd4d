//! The one owner of everything the client knows, and the door to it.

use crate::access::Accesses;
use crate::call::{Call, CallId, Reply};
use crate::cluster::Cluster;
use crate::control::Control;
use crate::data::DataEngine;
use crate::early::Early;
use crate::effect::{Effect, Input, Notice, Ticket};
use crate::error::ClientError;
use crate::file::{File, Handle};
use crate::lease::demand::Demand;
use crate::lease::table::LeaseTable;
use crate::leases::Leases;
use crate::lock::{Asked, Locks};
use crate::losses::MountLosses;
use crate::lost::LostFile;
use crate::names::Names;
use crate::notes::Notes;
use crate::open::OpenWait;
use crate::pages::Pages;
use crate::read::Reads;
use crate::reclaim::Reclaim;
use crate::reconnect::{self, Reconnect};
use crate::resume::Past;
use crate::retry::{Retries, Service};
use crate::room::Room;
use crate::seek::Seeks;
use crate::session::{Caching, Session, State};
use crate::survey::Survey;
use crate::write::Buffer;
use crate::{Config, HandleId};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::prng::Prng;
use holdfast_types::{FileName, InodeId, Instant, SessionId, Timestamp};
use holdfast_wire::lease::Rights;
use holdfast_wire::namespace::Outcome;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// What a timer is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// Send a metadata request again.
    Control(u64),
    /// Send a data request again.
    Data(u64),
    /// Send one of the requests that wait for a service.
    Probe(Service),
    /// A soft mount's call has waited long enough.
    Call(CallId),
    /// Something of a file is due to be flushed or released.
    File(InodeId),
    /// The lease may have run out: whoever waits for a cached answer asks the service.
    Renew,
    /// What others wait for is to be asked, if a renewal is still held.
    Wanted,
    /// The service is to hear of reads.
    Accesses,
    /// The service is to hear again that nothing is kept of what an earlier life was given.
    Unlease,
    /// The service is to be asked for the free space again.
    Room,
    /// Write leases may have become idle.
    Leases,
}

/// A client of one volume.
pub struct ClientCore {
    pub(crate) config: Config,
    pub(crate) now: Instant,
    pub(crate) prng: Prng,
    pub(crate) out: Vec<Effect>,
    timers: BTreeSet<(Instant, Timer)>,
    timer_set: Option<Instant>,
    ticket_next: u64,
    pub(crate) calls: BTreeSet<CallId>,
    pub(crate) session: Session,
    pub(crate) cluster: Cluster,
    pub(crate) control: Control,
    pub(crate) leases: Leases,
    pub(crate) write_leases: LeaseTable,
    pub(crate) demand: Demand,
    /// [`Timer::Leases`] is set.
    pub(crate) is_sweep_set: bool,
    pub(crate) early: Early,
    pub(crate) data: DataEngine,
    pub(crate) retries: Retries,
    pub(crate) names: Names,
    pub(crate) pages: Pages,
    pub(crate) files: BTreeMap<InodeId, File>,
    pub(crate) handles: BTreeMap<HandleId, Handle>,
    handle_next: u64,
    pub(crate) buffer: Buffer,
    pub(crate) losses: MountLosses,
    pub(crate) room: Room,
    pub(crate) reclaim: Reclaim,
    pub(crate) reads: Reads,
    pub(crate) seeks: Seeks,
    /// Large ranges that are about to be zeroed, by file.
    pub(crate) surveys: BTreeMap<InodeId, Survey>,
    pub(crate) accesses: Accesses,
    /// Files to look at before the step ends.
    pub(crate) touched: BTreeSet<InodeId>,
    /// Inodes that are being opened, by how many calls: their `Close` waits.
    pub(crate) opening: BTreeMap<InodeId, u32>,
    /// Times that the service has said something new of any file.
    pub(crate) news: u64,
    /// Names that are being changed, each by one call at a time, with the calls that wait for their turn: what a removal has to say of
    /// an open inode depends on what the name is then.
    pub(crate) changing_names: BTreeMap<(InodeId, FileName), VecDeque<(CallId, Call)>>,
    /// Names that a call is changing.
    pub(crate) names_held: BTreeMap<CallId, Vec<(InodeId, FileName)>>,
    /// Calls for locks that are not over.
    pub(crate) locks: Locks,
    /// Opens of inodes whose name is just being removed: they wait for what becomes of it.
    pub(crate) removing: BTreeMap<InodeId, Vec<(CallId, Call)>>,
    /// Calls that have removed the last name of a file which is being closed.
    pub(crate) closing_removed: BTreeMap<InodeId, (CallId, Result<Outcome, ClientError>)>,
    /// Calls that wait until a file is not open elsewhere.
    pub(crate) open_waits: BTreeMap<CallId, OpenWait>,
    /// What is said to whoever remembers.
    pub(crate) notes: Notes,
    /// Whom this core goes on for.
    pub(crate) past: Option<Box<Past>>,
    pub(crate) reconnect: Reconnect,
}

impl ClientCore {
    /// A client that has not said anything yet; its first `step` (a `Tick`, or any call) begins the session.
    ///
    /// # Panics
    /// When `config` names no server, or its request size is not a power of two within a chunk.
    pub fn new(config: Config, now: Instant, seed: u64) -> Self {
        assert!(!config.servers.is_empty(), "a cluster has a metadata server");
        assert!(
            config.request_bytes.is_power_of_two() && config.request_bytes <= CHUNK_BYTES,
            "requests of {} bytes do not tile a chunk",
            config.request_bytes
        );
        Self {
            now,
            prng: Prng::new(seed),
            out: Vec::new(),
            timers: BTreeSet::new(),
            timer_set: None,
            ticket_next: 1,
            calls: BTreeSet::new(),
            session: Session::new(),
            cluster: Cluster::new(),
            control: Control::new(),
            leases: Leases::default(),
            write_leases: LeaseTable::default(),
            demand: Demand::default(),
            is_sweep_set: false,
            early: Early::new(),
            data: DataEngine::new(),
            retries: Retries::default(),
            names: Names::new(config.metadata_cache_entries),
            pages: Pages::new(config.read_cache_bytes),
            files: BTreeMap::new(),
            handles: BTreeMap::new(),
            handle_next: 1,
            buffer: Buffer::new(),
            losses: MountLosses::default(),
            room: Room::default(),
            reclaim: Reclaim::default(),
            reads: Reads::new(),
            seeks: Seeks::default(),
            surveys: BTreeMap::new(),
            accesses: Accesses::default(),
            touched: BTreeSet::new(),
            opening: BTreeMap::new(),
            news: 0,
            changing_names: BTreeMap::new(),
            names_held: BTreeMap::new(),
            locks: Locks::default(),
            removing: BTreeMap::new(),
            closing_removed: BTreeMap::new(),
            open_waits: BTreeMap::new(),
            notes: Notes::new(config.remember),
            past: None,
            reconnect: Reconnect::default(),
            config,
        }
    }

    /// Starts afresh for a new session, keeping only what the shell and the callers refer to. Returns the old core.
    pub(crate) fn replace_with_fresh(&mut self, nonce: u128) -> Self {
        let mut fresh = Self::new(Config { nonce, ..self.config.clone() }, self.now, self.prng.next_u64());
        (fresh.out, fresh.calls) = (std::mem::take(&mut self.out), std::mem::take(&mut self.calls));
        (fresh.ticket_next, fresh.handle_next, fresh.timer_set) = (self.ticket_next, self.handle_next, self.timer_set);
        fresh.timers.extend(self.timers.iter().filter(|(_, timer)| matches!(timer, Timer::Call(_))));
        std::mem::replace(self, fresh)
    }

    /// Takes one input and appends the effects it calls for, in the order they must start. `now` never goes back.
    pub fn step(&mut self, now: Instant, input: Input, effects: &mut Vec<Effect>) {
        self.now = self.now.max(now);
        if matches!(self.session.state, State::Fresh) {
            self.open_session();
        }
        match input {
            Input::Call { id, call } => self.accept(id, 0, call),
            Input::Request { request, id, call } => {
                self.note_origin(id, request, &call);
                self.accept(id, request, call);
            }
            Input::AllCalled => self.all_called(),
            Input::Cancel { id } => self.give_up(id, ClientError::Interrupted),
            Input::MetadataAnswer { ticket, result } => self.metadata_answered(ticket, result),
            Input::ChunkAnswer { ticket, result } => self.chunk_answered(ticket, result),
            Input::Invalidated { event } => self.invalidated(event),
            Input::Tick => {}
        }
        reconnect::after_input(self);
        self.run_timers();
        self.settle();
        let notes = self.take_notes();
        if !notes.is_empty() {
            effects.push(Effect::Remember(notes));
        }
        effects.append(&mut self.out);
        let next = self.timers.first().map(|(at, _)| *at);
        if next != self.timer_set {
            self.timer_set = next;
            effects.extend(next.map(|at| Effect::SetTimer { at }));
        }
    }

    /// For how long answers given now may be cached above (kernel entries, attributes): until the lease runs out. Zero: not at all.
    pub fn cache_ttl(&self, now: Instant) -> Duration {
        match (&self.session.state, &self.session.caching) {
            (State::Live, Caching::On) => self.session.lease_until.since(now),
            _ => Duration::ZERO,
        }
    }

    /// The session, once it is opened.
    pub fn session(&self) -> Option<SessionId> {
        Some(self.session.id).filter(|id| *id != SessionId::NONE)
    }

    /// Whether the session is attached to its volume, as far as is known here.
    pub fn is_attached(&self) -> bool {
        matches!(self.session.state, State::Live)
    }

    /// Whether the session is over, for ever.
    pub fn is_over(&self) -> bool {
        matches!(self.session.state, State::Over { .. })
    }

    /// Calls answered from memory while other sessions had the volume, too: about names and attributes, and reads of files.
    pub fn served_under_leases(&self) -> (u64, u64) {
        (self.leases.served, self.leases.read)
    }

    /// What would be lost if the session ended now.
    pub fn unflushed(&mut self) -> Vec<LostFile> {
        self.reconnect.lost().unwrap_or_else(|| self.lost_files(false))
    }

    /// Bytes that were written and are not known to be durable yet, with what keeping them costs.
    pub fn buffered_bytes(&self) -> u64 {
        self.buffer.bytes
    }

    /// Looks at every file that something happened to, until nothing more follows from it.
    fn settle(&mut self) {
        loop {
            self.take_up();
            reconnect::advance(self);
            while let Some(inode) = self.touched.pop_first() {
                self.pump(inode);
            }
            if let Some(inode) = self.next_waiting() {
                self.touched.insert(inode);
                continue;
            }
            self.room_made();
            self.check_reclaimed();
            self.settle_locks();
            self.settle_leases();
            self.send_early();
            self.ask_for_room();
            self.check_stopping();
            if self.touched.is_empty() {
                return;
            }
        }
    }

    fn run_timers(&mut self) {
        while let Some(&(at, timer)) = self.timers.first() {
            if at > self.now {
                return;
            }
            self.timers.pop_first();
            match timer {
                Timer::Control(op) => self.control_send(op),
                Timer::Data(op) => self.data_due(op),
                Timer::Probe(service) => self.probe(service),
                Timer::Call(id) => self.call_due(id),
                Timer::File(inode) => self.file_due(inode),
                Timer::Renew => self.renew(),
                Timer::Wanted => self.ask_wanted(),
                Timer::Accesses => self.accesses_due(),
                Timer::Unlease => self.unlease(),
                Timer::Room => self.room.is_due = true,
                Timer::Leases => self.sweep_leases(),
            }
        }
    }

    /// A call has taken as long as one may while the cluster is out of reach (`soft`).
    fn call_due(&mut self, id: CallId) {
        let waits = self.open_waits.contains_key(&id) && !self.control.unreachable_said;
        match self.config.soft.filter(|_| waits) {
            // It is in reach, and says that the file is open elsewhere.
            Some(soft) => self.timer(self.now + soft, Timer::Call(id)),
            None => self.give_up(id, ClientError::TimedOut),
        }
    }

    // ---- helpers of all modules ----

    pub(crate) fn timer(&mut self, at: Instant, timer: Timer) {
        self.timers.insert((at, timer));
    }

    pub(crate) fn ticket(&mut self) -> Ticket {
        self.ticket_next += 1;
        Ticket(self.ticket_next - 1)
    }

    pub(crate) fn handle(&mut self) -> HandleId {
        self.handle_next += 1;
        self.reserve_numbers();
        HandleId(self.handle_next - 1)
    }

    /// Handles below this one may be held.
    pub(crate) fn handles_from(&mut self, next: u64) {
        self.handle_next = self.handle_next.max(next);
    }

    /// Numbers that are given out are on record as in use.
    pub(crate) fn reserve_numbers(&mut self) {
        if self.notes.on {
            let early = self.early.next;
            self.notes.reserve([self.control.sequence_next.0, self.data.sequence_next.0, self.handle_next, early]);
        }
    }

    pub(crate) fn notify(&mut self, notice: Notice) {
        self.out.push(Effect::Notify(notice));
    }

    /// Whether what is cached may be served now.
    pub(crate) fn may_serve_cache(&self) -> bool {
        !self.cache_ttl(self.now).is_zero()
    }

    /// Whether the session may buffer writes and keep what it learns.
    pub(crate) fn caching(&self) -> bool {
        matches!(self.session.state, State::Live) && matches!(self.session.caching, Caching::On)
    }

    /// Whether the session may buffer what is written to a file, and keep its bytes: it has the volume alone, or the file.
    pub(crate) fn has_alone(&self, inode: InodeId) -> bool {
        self.rights(inode).has(Rights::BUFFER_DATA)
    }

    /// Whether other sessions may change a file at the same time.
    pub(crate) fn shares_file(&self, inode: InodeId) -> bool {
        self.shares() && !self.is_delegated(inode)
    }

    /// Whether other sessions may change the same files at the same time, but for those that are delegated.
    pub(crate) fn shares(&self) -> bool {
        matches!(self.session.caching, Caching::Off)
    }

    /// The time for a change, by the metadata leader's clock.
    pub(crate) fn stamp(&mut self) -> Timestamp {
        self.session.clock.stamp(self.now)
    }

    /// Whether somebody still waits for a call.
    pub(crate) fn waits(&self, id: CallId) -> bool {
        self.calls.contains(&id)
    }

    pub(crate) fn complete(&mut self, id: CallId, result: Result<Reply, ClientError>) {
        if self.calls.remove(&id) {
            self.notes.origins.remove(&id);
            self.reconnect.calls.end(id);
            self.forget_open_wait(id);
            self.out.push(Effect::Complete { id, result });
        }
    }

    pub(crate) fn complete_all(&mut self, error: &ClientError) {
        self.open_waits.clear();
        self.notes.origins.clear();
        for id in std::mem::take(&mut self.calls) {
            self.reconnect.calls.end(id);
            self.out.push(Effect::Complete { id, result: Err(error.clone()) });
        }
    }

    /// Takes a new call.
    fn accept(&mut self, id: CallId, request: u64, call: Call) {
        let fresh = self.calls.insert(id);
        assert!(fresh, "{id:?} is in use");
        self.reconnect.calls.begin(id, request, &call);
        // Another owner may hold a lock for as long as it likes, whatever the cluster does.
        // So may what an unmount flushes take, and whoever unmounts has a limit of his own.
        let may_take_long = matches!(call, Call::SetLock { wait: true, .. } | Call::Unmount);
        self.start(id, call);
        if let Some(soft) = self.config.soft.filter(|_| self.calls.contains(&id) && !may_take_long) {
            self.timer(self.now + soft, Timer::Call(id));
        }
    }

    /// Begins a call, or begins it anew after what it waited for has happened.
    pub(crate) fn start(&mut self, id: CallId, call: Call) {
        if !self.waits(id) {
            return;
        }
        match &self.session.state {
            // Taking up needs the cluster, and `sync` and `umount` must not wait for that in vain.
            _ if matches!(call, Call::SyncAll) && self.takes_up_nothing_dirty() => {}
            State::Live | State::Leaving if self.is_taking_up() => return self.session.waiting.push((id, call)),
            State::Live | State::Leaving => {}
            State::Over { reason, .. } => {
                let result = match call {
                    Call::Release { .. } | Call::Unmount => Ok(Reply::Done),
                    // Nobody could end what waits in a close.
                    call if self.config.block_when_over
                        && !matches!(call, Call::Flush { .. } | Call::SetLock { .. }) =>
                    {
                        return;
                    }
                    _ => Err(ClientError::SessionOver { reason: reason.clone() }),
                };
                return self.complete(id, result);
            }
            State::Fresh | State::Opening | State::Attaching => {
                return self.session.waiting.push((id, call));
            }
        }
        if reconnect::fails(self, id, &call) || self.answered_before(id, &call) {
            return;
        }
        match call {
            Call::Mount => {
                let reply = self.session.mounted();
                self.complete(id, Ok(reply));
            }
            Call::Unmount => self.unmount(id),
            Call::Open { inode, mode } => self.open(id, inode, mode),
            Call::Release { handle } => self.release(id, handle),
            Call::Flush { handle } => self.flush(id, handle),
            Call::Read { .. } => self.read(id, call),
            Call::MarkRead { handle } => {
                self.accessed(handle);
                self.complete(id, Ok(Reply::Done));
            }
            Call::Seek { .. } => self.seek(id, call),
            Call::Write { .. } => self.write(id, call),
            Call::Fsync { .. } | Call::SyncAll => match self.after_early(id, call) {
                Some(Call::Fsync { inode, handle, data_only }) => self.fsync_file(id, inode, handle, data_only),
                Some(_) => self.sync_files(id),
                None => {}
            },
            Call::SetWriteTime { inode, mtime } => self.set_write_time(id, inode, mtime),
            Call::Zero { .. } => self.zero(id, call),
            Call::SetAttributes { inode, set } => self.set_attributes(id, inode, set),
            Call::SetLock { inode, lock, wait } => self.set_lock(Asked { id, inode, lock, wait }),
            Call::TestLock { inode, lock } => self.test_lock(id, inode, lock),
            call => self.name_call(id, call),
        }
    }
}
