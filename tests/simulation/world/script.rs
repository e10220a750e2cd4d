//! The random client workload: mount, make calls, unmount or crash, and mount again. The auditor runs last.

use super::appends::{Appender, is_log_name};
use super::audit::directory;
use super::blocks::{fill, offset_of};
use super::draw;
use super::focus::{CHOICES, CREATE, Focus, OPEN, READ, WRITE};
use super::home::Home;
use super::locks::Holds;
use super::setup::Setup;
use super::{AUDITOR, Local, Phase, Sim};
use bytes::Bytes;
use holdfast_client_core::{Call, CallId, ClientError, HandleId, Input, OpenMode, Reply, Seek};
use holdfast_types::prng::Prng;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::lock::Lock;
use holdfast_wire::namespace::{FileKind, NamespaceError, NewNode, RenameMode};
use std::collections::VecDeque;
use std::time::Duration;

/// The slot for mount and unmount calls.
pub(super) const LIFE: usize = usize::MAX;
/// The slot for calls that the simulator injects outside the script.
pub(super) const APART: usize = usize::MAX - 1;
/// The slot for the calls of jobs, which judge the results themselves.
pub(super) const JOB: usize = usize::MAX - 2;
/// Number of distinct names that scripts use in a directory.
const NAMES: u64 = 6;
const DIRECTORIES_MAX: usize = 5;
const FILES_MAX: usize = 10;
const HANDLES_MAX: usize = 6;
const READERS_MAX: usize = 4;

/// A client's workload state.
pub(super) struct Script {
    pub(super) prng: Prng,
    pub(super) state: State,
    directories: Vec<InodeId>,
    files: Vec<InodeId>,
    symlinks: Vec<InodeId>,
    /// Open for writing.
    handles: Vec<(HandleId, InodeId)>,
    /// Open for reading, and closed after a while.
    readers: VecDeque<HandleId>,
    /// The last lookup and whether it found the name. Programs look up a name before they create or remove it.
    looked: Option<(InodeId, FileName, bool)>,
    /// The inode created last. Programs often sync it.
    made: Option<InodeId>,
    /// The last read through one of `readers`.
    read: Option<Call>,
    /// Another client has since closed that file, so this one rereads it, as a program waiting for the data would.
    closed: bool,
    /// The handle written last. Many programs then close it.
    wrote: Option<HandleId>,
    /// The handle of a new file that is being filled, and whether it is written yet.
    filling: Option<(HandleId, bool)>,
    holds: Holds,
    home: Home,
    /// Another client's inodes, which the next call may use in place of those of `home`.
    visit: Option<Home>,
    /// State of the append workload.
    pub(super) appender: Appender,
    /// The auditor's remaining calls.
    pub(super) audit: VecDeque<Call>,
    /// It reads the whole volume whenever it mounts.
    pub(super) auditor: bool,
    extends: bool,
    uses_direct_io: bool,
    focus: Option<Focus>,
}

/// A client's mount state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Not mounted.
    Away,
    /// Waits for the mount.
    Mounting,
    /// Mounted and making calls.
    Live,
    /// Waits for the unmount.
    Leaving,
}

impl Script {
    pub(super) fn new(prng: Prng, client: usize, setup: &Setup) -> Self {
        Self {
            prng,
            state: State::Away,
            directories: vec![InodeId::ROOT],
            files: Vec::new(),
            symlinks: Vec::new(),
            handles: Vec::new(),
            readers: VecDeque::new(),
            looked: None,
            made: None,
            read: None,
            closed: false,
            wrote: None,
            filling: None,
            holds: Holds::default(),
            home: Home::default(),
            visit: None,
            appender: Appender::default(),
            audit: VecDeque::new(),
            auditor: client == AUDITOR,
            extends: setup.extends,
            uses_direct_io: setup.uses_direct_io,
            focus: setup.focus.as_ref().map(|focus| focus.of_client(client)),
        }
    }

    /// Whether its mounts are read-only.
    pub(super) fn is_read_only(&self) -> bool {
        self.focus.as_ref().is_some_and(|focus| focus.is_read_only)
    }

    /// The inodes that the script knows, except logs.
    pub(super) fn known(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.directories.iter().chain(&self.files).copied()
    }

    /// The files that it has open for writing.
    pub(super) fn handles(&self) -> &[(HandleId, InodeId)] {
        &self.handles
    }

    /// A file that it has open for writing.
    pub(super) fn written(&self) -> Option<InodeId> {
        self.handles.first().map(|(_, inode)| *inode)
    }

    /// A handle for writing to a file, if it has one.
    pub(super) fn handle_of(&self, inode: InodeId) -> Option<HandleId> {
        self.handles.iter().find(|(_, of)| *of == inode).map(|(handle, _)| *handle)
    }

    /// Takes a file's write handle from the script, which then neither uses nor closes it.
    pub(super) fn take_handle(&mut self, inode: InodeId) -> Option<HandleId> {
        let at = self.handles.iter().position(|(_, of)| *of == inode)?;
        Some(self.handles.swap_remove(at).0)
    }

    fn name(&mut self) -> FileName {
        let names = self.focus.as_ref().map_or(NAMES, |focus| focus.names);
        FileName::new(format!("n{}", self.prng.below(names)).as_bytes()).expect("a valid name")
    }

    fn run(&mut self) -> std::ops::Range<u64> {
        match &self.focus {
            Some(focus) => focus.run(&mut self.prng),
            None => draw::run(&mut self.prng),
        }
    }

    /// Picks from the home workload's inodes, if it has any.
    fn at_home(&mut self, pick: fn(&Home, &mut Prng) -> Option<InodeId>) -> Option<InodeId> {
        let visited = self.visit.as_ref().and_then(|visit| pick(visit, &mut self.prng));
        visited.filter(|_| self.prng.chance(3, 4)).or_else(|| pick(&self.home, &mut self.prng))
    }

    fn directory(&mut self) -> InodeId {
        if let Some(inode) = self.at_home(Home::directory) {
            return inode;
        }
        if self.prng.chance(1, 2) { InodeId::ROOT } else { *self.prng.pick(&self.directories) }
    }

    fn file(&mut self) -> Option<InodeId> {
        self.at_home(Home::file).or_else(|| (!self.files.is_empty()).then(|| *self.prng.pick(&self.files)))
    }

    /// Prefers one common file, so that clients contend.
    fn meeting(&mut self) -> Option<InodeId> {
        let common = self.files.iter().min().copied();
        self.at_home(Home::file).or_else(|| common.filter(|_| self.prng.chance(1, 2))).or_else(|| self.file())
    }

    fn anything(&mut self) -> InodeId {
        match self.prng.below(3) {
            0 => self.directory(),
            _ => self.file().unwrap_or(InodeId::ROOT),
        }
    }

    fn learn(&mut self, inode: InodeId, kind: FileKind) {
        let (known, most) = match kind {
            FileKind::Directory => (&mut self.directories, DIRECTORIES_MAX),
            FileKind::File => (&mut self.files, FILES_MAX),
            FileKind::Symlink => (&mut self.symlinks, 2),
            FileKind::Fifo | FileKind::Socket | FileKind::CharDevice | FileKind::BlockDevice => return,
        };
        if !known.contains(&inode) {
            if known.len() >= most {
                let at = self.prng.below(known.len() as u64) as usize;
                if known[at] != InodeId::ROOT {
                    known.swap_remove(at);
                }
            }
            known.push(inode);
        }
    }

    fn forget(&mut self, inode: InodeId) {
        self.home.forget(inode);
        self.files.retain(|known| *known != inode);
        self.symlinks.retain(|known| *known != inode);
        self.directories.retain(|known| *known != inode || inode == InodeId::ROOT);
    }

    /// Picks a slot's next call. `number` identifies the call's future record.
    fn draw(&mut self, number: u64, slot: usize) -> Option<Call> {
        // An owner that holds a lock often requests another, which produces wait cycles.
        if self.holds.any(slot) && self.prng.chance(1, 3) {
            return self.draw_lock(slot);
        }
        if let Some((parent, name, there)) =
            self.looked.take().filter(|_| self.focus.is_none() && self.prng.chance(1, 2))
        {
            return Some(match there {
                true if self.prng.chance(1, 4) => Call::Unlink { parent, name },
                true => Call::Lookup { parent, name },
                false => self.draw_create(number, (parent, name)),
            });
        }
        if std::mem::take(&mut self.closed)
            && let Some(read) = &self.read
        {
            return Some(read.clone());
        }
        if let Some(inode) = self.made.take().filter(|_| self.prng.chance(1, 4)) {
            return Some(Call::Fsync { inode, handle: None, data_only: false });
        }
        let choice = match &self.focus {
            Some(focus) => *self.prng.pick(&focus.choices),
            None => self.prng.below(CHOICES),
        };
        Some(match choice {
            0..10 => Call::Lookup { parent: self.directory(), name: self.name() },
            10..16 => Call::GetAttributes { inode: self.anything() },
            16..CREATE => {
                Call::ReadDirectory { inode: self.directory(), after: 0, limit: 3, plus: self.prng.chance(1, 2) }
            }
            CREATE..32 => {
                let place = (self.directory(), self.name());
                self.draw_create(number, place)
            }
            32..37 => Call::Unlink { parent: self.directory(), name: self.name() },
            37 => Call::RemoveDirectory { parent: self.directory(), name: self.name(), found: None },
            38 => Call::RemoveDirectory { parent: self.directory(), name: self.name(), found: Some(self.directory()) },
            39..45 => Call::Rename {
                from_parent: self.directory(),
                from_name: self.name(),
                to_parent: self.directory(),
                to_name: self.name(),
                mode: match self.prng.below(9) {
                    0..4 => RenameMode::Replace,
                    4 | 5 => RenameMode::NoReplace,
                    6 | 7 => RenameMode::Exchange,
                    _ => RenameMode::ReplaceFound(self.directory()),
                },
            },
            45..47 => Call::Link { inode: self.file()?, parent: self.directory(), name: self.name() },
            47..51 => Call::SetAttributes { inode: self.anything(), set: draw::attributes(&mut self.prng, number) },
            51..54 => Call::SetAttributes { inode: self.file()?, set: draw::truncation(&mut self.prng) },
            54..58 => {
                // Rarely pick a directory: a create in a directory with extended attributes cannot be asynchronous.
                let inode = self.file().filter(|_| self.prng.chance(9, 10)).unwrap_or_else(|| self.anything());
                draw::xattr(&mut self.prng, inode, number)
            }
            58..59 => Call::ReadLink { inode: *self.symlinks.last()? },
            59..OPEN => Call::StatVolume,
            OPEN..66 => Call::Open {
                inode: self.meeting()?,
                mode: OpenMode { write: self.prng.chance(1, 2) && !self.is_read_only(), ..OpenMode::default() },
            },
            66..WRITE if self.extends => draw::extension(self.handle()?, &mut self.prng),
            66..READ => self.draw_write(number)?,
            READ..95 => self.draw_read()?,
            95..98 => Call::Fsync { inode: self.file()?, handle: None, data_only: self.prng.chance(1, 2) },
            98 => Call::SyncAll,
            99 => draw::hole(self.handle()?, &mut self.prng),
            _ => self.draw_lock(slot)?,
        })
    }

    fn draw_create(&mut self, number: u64, (parent, name): (InodeId, FileName)) -> Call {
        let node = match self.prng.below(10) {
            _ if self.focus.is_some() => NewNode::File,
            0..7 => NewNode::File,
            7 | 8 => NewNode::Directory,
            _ => NewNode::Symlink(Bytes::from(format!("target-{number}"))),
        };
        let mode = OpenMode { write: true, may_exist: number.is_multiple_of(2), ..OpenMode::default() };
        let open = (node == NewNode::File && self.prng.chance(1, 2)).then_some(mode);
        Call::Create {
            parent,
            name,
            exclusive: node != NewNode::File || self.prng.chance(1, 2),
            node,
            mode: 0o644,
            umask: 0,
            uid: number as u32,
            gid: 0,
            open,
        }
    }

    /// The next call on a file that was just created: a write from its start, and then a `close`, as `cp` makes them.
    fn draw_filling(&mut self, number: u64) -> Option<Call> {
        let (handle, is_written) = self.filling.take()?;
        self.handles.iter().find(|(open, _)| *open == handle)?;
        if is_written {
            return Some(Call::Flush { handle });
        }
        self.filling = Some((handle, true));
        let data = Bytes::from(fill(number + 1, 0..self.prng.between(1, 4)));
        Some(Call::write(handle, 0, data))
    }

    fn handle(&mut self) -> Option<HandleId> {
        (!self.handles.is_empty()).then(|| self.prng.pick(&self.handles).0)
    }

    fn draw_write(&mut self, number: u64) -> Option<Call> {
        let (handle, run) = (self.handle()?, self.run());
        let data = Bytes::from(fill(number + 1, run.clone()));
        let (offset, is_direct) = (offset_of(run.start), self.draw_direct());
        Some(Call::Write { handle, offset, data, clear_set_ids: false, from_cache: false, is_direct })
    }

    fn draw_direct(&mut self) -> bool {
        self.uses_direct_io && self.prng.chance(7, 8)
    }

    fn draw_read(&mut self) -> Option<Call> {
        // Repeat the last read, as programs do.
        if let Some(again) = self.read.clone().filter(|_| self.prng.chance(1, 2)) {
            return Some(again);
        }
        // Prefer files that this client does not write to, because it may cache those on a shared volume.
        let reader = (!self.readers.is_empty() && self.prng.chance(3, 4)).then(|| {
            let at = self.prng.below(self.readers.len() as u64) as usize;
            self.readers[at]
        });
        let (handle, run) = (reader.or_else(|| self.handle())?, self.run());
        if self.prng.chance(1, 6) {
            let seek = if self.prng.chance(1, 2) { Seek::Data } else { Seek::Hole };
            return Some(Call::Seek { handle, offset: offset_of(run.start), seek });
        }
        let length = (run.end - run.start) * super::blocks::SLOT_BYTES;
        let read =
            Call::Read { handle, offset: offset_of(run.start), length: length as u32, is_direct: self.draw_direct() };
        self.read = reader.map(|_| read.clone());
        Some(read)
    }

    fn draw_lock(&mut self, slot: usize) -> Option<Call> {
        // Prefer one common file, so that clients contend.
        let meeting = self.files.iter().min().copied().filter(|_| self.prng.chance(2, 3));
        let inode = self.at_home(Home::file).or(meeting).or_else(|| self.file())?;
        Some(self.holds.draw(&mut self.prng, slot, inode))
    }
}

impl Sim {
    /// Gives a free slot its next call, or makes its client leave.
    pub(super) fn begin(&mut self, at: usize, slot: usize, number: usize) {
        let mounted = self.clients[at].mount.as_ref().is_some_and(|mount| mount.number == number);
        if !mounted || self.clients[at].script.state != State::Live {
            return;
        }
        if self.clients[at].script.auditor {
            let script = &mut self.clients[at].script;
            return match script.audit.pop_front() {
                Some(call) => self.call(at, slot, call),
                None => self.unmount(at),
            };
        }
        let release = self.clients[at].script.holds.release(slot);
        if let Some(release) = release.filter(|_| self.calls_left == 0 || self.prng.chance(1, 4)) {
            return self.call(at, slot, release);
        }
        if self.calls_left == 0 {
            return;
        }
        if let Some(again) = self.clients[at].script.holds.again(slot) {
            return self.call(at, slot, again);
        }
        if self.phase == Phase::Hostile && self.prng.chance(1, self.setup.leave_one_in) {
            return self.depart(at);
        }
        let record = self.record.calls.len() as u64;
        let script = &mut self.clients[at].script;
        if let Some(call) = script.draw_filling(record) {
            return self.call(at, slot, call);
        }
        let wrote = script.wrote.take().filter(|_| script.prng.chance(1, 3));
        let wrote = wrote.and_then(|wrote| script.handles.iter().position(|(handle, _)| *handle == wrote));
        if let Some(closes) = wrote.or((script.handles.len() > HANDLES_MAX).then_some(0)) {
            let (handle, _) = script.handles.swap_remove(closes);
            return self.call(at, slot, Call::Release { handle });
        }
        if script.readers.len() > READERS_MAX
            && let Some(handle) = script.readers.pop_front()
        {
            script.read = None;
            return self.call(at, slot, Call::Release { handle });
        }
        let is_focused = script.focus.is_some();
        let rushed = self.draw_rush(at, record);
        let usual = |sim: &mut Self| sim.draw_home(at, record).or_else(|| sim.draw_log(at, record));
        let log = if is_focused { None } else { rushed.or_else(|| usual(self)) };
        let script = &mut self.clients[at].script;
        let call = log.or_else(|| script.draw(record, slot));
        let call = call.unwrap_or_else(|| Call::Lookup { parent: InodeId::ROOT, name: script.name() });
        self.calls_left -= 1;
        let (one_in, latest_us) = match &call {
            // Cancel early, while the request is in flight, or late, while it waits.
            Call::SetLock { wait, .. } => (4, *script.prng.pick(&[5_000, if *wait { 5_000_000 } else { 5_000 }])),
            _ => (60, 300_000),
        };
        let cancel = script.prng.chance(1, one_in).then(|| Duration::from_micros(script.prng.between(100, latest_us)));
        let next = self.clients[at].mount.as_ref().map(|mount| CallId(mount.next_call()));
        self.call(at, slot, call);
        if let (Some(delay), Some(id)) = (cancel, next) {
            self.world.after(self.clients[at].actor, delay, Local::GiveUp { id, number });
        }
    }

    /// In the home workload: decides whether the next call is a visit, or returns the call that makes a new home.
    fn draw_home(&mut self, at: usize, number: u64) -> Option<Call> {
        let visits = self.prng.chance(1, self.setup.visit_one_in.filter(|_| !self.setup.directed)?);
        let host = self.prng.below(AUDITOR as u64) as usize;
        let visit = visits.then(|| self.clients[host].script.home.show(&mut self.prng));
        let script = &mut self.clients[at].script;
        script.visit = visit;
        script.home.draw_move(&mut script.prng, number)
    }

    /// Cancels a call if it is still pending.
    pub(super) fn give_up(&mut self, at: usize, id: CallId, number: usize) {
        let waits = self.clients[at].mount.as_ref().is_some_and(|m| m.number == number && m.calls.contains_key(&id));
        if waits {
            self.client_input(at, Input::Cancel { id });
        }
    }

    pub(super) fn unmount(&mut self, at: usize) {
        self.clients[at].script.state = State::Leaving;
        self.call(at, LIFE, Call::Unmount);
    }

    /// Unmounts or crashes a client.
    fn depart(&mut self, at: usize) {
        if self.prng.chance(2, 3) {
            return self.unmount(at);
        }
        self.stats.clients_died += 1;
        let actor = self.clients[at].actor;
        self.crash_actor(actor, holdfast_journal::memory::Loss::Process);
        let pause = Duration::from_millis(self.prng.between(1, 5_000));
        self.world.schedule_fault(self.world.now() + pause, holdfast_sim::Fault::Restart(actor));
    }

    /// Handles the end of a mount and schedules the next one.
    pub(super) fn mount_over(&mut self, at: usize, number: usize) {
        if self.clients[at].mount.as_ref().is_none_or(|mount| mount.number != number) {
            return;
        }
        self.clients[at].mount = None;
        self.clients[at].script.state = State::Away;
        self.mount_later(at);
    }

    pub(super) fn mount_later(&mut self, at: usize) {
        let pause = Duration::from_millis(self.prng.between(10, self.setup.away_ms_max));
        self.world.after(self.clients[at].actor, pause, Local::MountNow);
    }

    /// Mounts again after the pause.
    pub(super) fn mount_now(&mut self, at: usize) {
        // The auditor repeats its audit, unless its open files would keep out the operator's last visits.
        let audits = self.phase != Phase::Settling || self.operator.is_none();
        let script = &mut self.clients[at].script;
        if script.state == State::Away && (script.auditor && audits || self.calls_left > 0) {
            script.state = State::Mounting;
            script.handles.clear();
            script.readers.clear();
            script.read = None;
            script.wrote = None;
            script.filling = None;
            script.holds.clear();
            script.appender = Appender::default();
            self.mount(at);
        }
    }

    /// Handles a completed call.
    pub(super) fn completed(&mut self, at: usize, number: usize, record: usize, slot: usize) {
        if slot == JOB {
            return;
        }
        let call = self.record.calls[record].call.clone();
        let result = self.record.calls[record].returned.as_ref().map(|returned| returned.result.clone());
        let Some(result) = result else { return };
        let actor = self.clients[at].actor;
        match (&call, &result) {
            (Call::Mount, Ok(reply)) => {
                self.mounted(reply);
                self.clients[at].script.state = State::Live;
                let slots = if self.clients[at].script.auditor {
                    self.clients[at].script.audit.push_back(directory(InodeId::ROOT, 0));
                    1
                } else {
                    self.setup.slots
                };
                for slot in 0..slots {
                    self.world.after(actor, Duration::from_millis(1), Local::Begin { slot, number });
                }
                return;
            }
            (Call::Unmount, Ok(_)) => return,
            (_, Err(ClientError::SessionOver { .. } | ClientError::Refused { .. })) => return,
            (_, Err(ClientError::Damaged)) if !self.may_meet_loss(&self.record.calls[record]) => {
                return self.fail(format!("client {at}: {:.200} met a block that is not lost", format!("{call:?}")));
            }
            (&Call::Read { handle, offset, length, .. }, Err(ClientError::Damaged)) if at == AUDITOR => {
                self.clients[at].script.read_slots(handle, offset, length);
            }
            // A new worker knows of refused writes, but not why they were refused.
            (_, Err(ClientError::Protocol { .. } | ClientError::StaleWrite))
                if self.may_meet_loss(&self.record.calls[record]) => {}
            (_, Err(ClientError::Protocol { .. } | ClientError::StaleWrite | ClientError::NoSpace)) => {
                return self.fail(format!("client {at}: {call:?} failed: {result:?}"));
            }
            (Call::Lookup { parent, name }, Err(ClientError::Namespace(NamespaceError::NotFound))) => {
                self.clients[at].script.looked = Some((*parent, name.clone(), false));
                self.unlearn(at, &call);
            }
            (_, Ok(reply)) if self.learn_log(at, number, &call, reply) => {}
            (_, Ok(reply)) => {
                match &call {
                    Call::Write { handle, .. } => self.clients[at].script.wrote = Some(*handle),
                    Call::Release { handle } => self.closed(at, self.record.handles.get(&(number, *handle)).copied()),
                    _ => {}
                }
                self.clients[at].script.holds.learn(slot, &call, reply);
                self.learn(at, number, &call, reply);
                self.look_on(at, &call);
                self.follow_as_program(at, number, &call, reply);
                self.claimed(at, &call);
            }
            (_, Err(ClientError::Namespace(NamespaceError::Stale | NamespaceError::NotFound) | ClientError::Stale)) => {
                // The slot's earlier locks are still released, as the kernel does on close.
                if let Call::SetLock { inode, lock: Lock { kind: None, .. }, .. } = &call {
                    self.clients[at].script.holds.forget(*inode);
                }
                self.unlearn(at, &call);
            }
            (_, Err(ClientError::Interrupted)) => self.clients[at].script.holds.gave_up(slot, &call),
            (_, Err(_)) => {}
        }
        if slot == APART {
            return;
        }
        let think = if self.clients[at].script.auditor || self.prng.chance(1, 3) {
            Duration::from_micros(self.prng.below(2_000))
        } else {
            Duration::from_millis(self.prng.below(2 * self.setup.think_ms))
        };
        let think = self.think_in_rushes(think);
        self.world.after(actor, think, Local::Begin { slot, number });
    }

    /// After a client closes a file, makes the clients that last read it read it again.
    fn closed(&mut self, writer: usize, inode: Option<InodeId>) {
        for (_, client) in self.clients.iter_mut().enumerate().filter(|(at, _)| *at != writer) {
            if let (Some(mount), Some(Call::Read { handle, .. })) = (&client.mount, &client.script.read) {
                client.script.closed |=
                    inode.is_some() && self.record.handles.get(&(mount.number, *handle)).copied() == inode;
            }
        }
    }

    fn learn(&mut self, at: usize, number: usize, call: &Call, reply: &Reply) {
        let script = &mut self.clients[at].script;
        script.home.learn(call, reply);
        match (call, reply) {
            (Call::Lookup { parent, name }, Reply::Attributes(attributes)) => {
                script.learn(attributes.inode, attributes.kind);
                script.looked = Some((*parent, name.clone(), true));
            }
            (_, Reply::Created { attributes, handle, .. }) => {
                script.learn(attributes.inode, attributes.kind);
                script.made = Some(attributes.inode);
                if let Some(handle) = handle {
                    script.handles.push((*handle, attributes.inode));
                    script.filling = script.prng.chance(1, 2).then_some((*handle, false));
                    self.record.handles.insert((number, *handle), attributes.inode);
                }
            }
            (_, Reply::Opened { handle, attributes, .. }) => {
                self.record.handles.insert((number, *handle), attributes.inode);
                if script.auditor {
                    script.read_all(*handle);
                } else if matches!(call, Call::Open { mode, .. } if mode.write) {
                    script.handles.push((*handle, attributes.inode));
                } else {
                    script.readers.push_back(*handle);
                }
            }
            (Call::ReadDirectory { inode, .. }, Reply::Directory { entries, end, .. }) => {
                for entry in entries {
                    if !is_log_name(&entry.name) {
                        script.learn(entry.inode, entry.kind);
                    }
                    if script.auditor {
                        script.look_at(entry.inode, entry.kind);
                    }
                }
                if script.auditor
                    && !end
                    && let Some(last) = entries.last()
                {
                    script.audit.push_back(directory(*inode, last.cookie));
                }
            }
            (Call::ListXattrs { inode }, Reply::Names(names)) if script.auditor => {
                script.audit.extend(names.iter().map(|name| Call::GetXattr { inode: *inode, name: name.clone() }));
            }
            _ => {}
        }
    }

    fn unlearn(&mut self, at: usize, call: &Call) {
        let gone = match call {
            Call::GetAttributes { inode }
            | Call::SetAttributes { inode, .. }
            | Call::Open { inode, .. }
            | Call::Link { inode, .. }
            | Call::Fsync { inode, .. }
            | Call::SetLock { inode, .. }
            | Call::TestLock { inode, .. }
            | Call::ReadLink { inode }
            | Call::ListXattrs { inode }
            | Call::SetXattr { inode, .. }
            | Call::ReadDirectory { inode, .. } => *inode,
            Call::Create { parent, .. } | Call::Lookup { parent, .. } => *parent,
            _ => return,
        };
        // A failed lookup usually says nothing about its directory.
        if !matches!(call, Call::Lookup { .. }) || self.prng.chance(1, 8) {
            self.clients[at].script.forget(gone);
        }
    }
}
