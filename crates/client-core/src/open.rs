//! Handles: creating, opening, closing.
//!
//! While the session caches it is alone, so opening needs no message; the openers are named when that ends, or when the inode loses
//! its last name. Otherwise the service records each opener, and forgets it when the last handle here is closed. Whoever opens for reading
//! under a lease is recorded when that is called back, before it is given up, or after a while: most files are closed by then.

use crate::call::{Call, CallId, OpenMode, Reply};
use crate::control::Purpose;
use crate::core::{ClientCore, Timer};
use crate::error::ClientError;
use crate::file::{File, Handle};
use crate::lease::table::State as LeaseState;
use crate::lock::WAIT_HOLD;
use crate::names;
use crate::read::Stream;
use crate::{HandleId, session::State};
use holdfast_types::{InodeId, Instant, LogIndex, ShardId};
use holdfast_wire::lease::Rights;
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{Attributes, FileKind, Mutation, NamespaceError, Outcome, Query};
use holdfast_wire::open::Access;
use holdfast_wire::resume::Use;
use std::time::Duration;

/// A file that was opened under a lease is put on record when it has been open for so long. Whoever loses his leases without a word, for he
/// could not be reached, may lose what he has opened since.
pub(crate) const RECORD_AFTER: Duration = Duration::from_secs(1);

/// A call waits until a file is not open elsewhere.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenWait {
    /// Since when, however often it was asked.
    since: Instant,
    /// The request that waits at the service.
    number: Option<u64>,
}

impl ClientCore {
    pub(crate) fn create(&mut self, id: CallId, call: Call) {
        if self.session.telling() && matches!(call, Call::Create { open: Some(_), .. }) {
            // It might overtake the list of what is open, on which its file is not: the service would record it on neither account.
            return self.session.after_telling.push((id, call));
        }
        let Some(call) = self.hold_names(id, call) else { return };
        let Call::Create { parent, ref name, ref node, mode, umask, uid, gid, exclusive, open } = call else { return };
        let mutation = Mutation::Create {
            parent,
            name: name.clone(),
            node: node.clone(),
            mode,
            umask,
            uid,
            gid,
            exclusive,
            open: open.map(|mode| mode.access()),
        };
        let purpose = if open.is_some() { Purpose::Create(id, call) } else { Purpose::Call(id) };
        self.mutate(mutation, purpose);
    }

    pub(crate) fn create_unnamed(&mut self, id: CallId, call: Call) {
        let Call::CreateUnnamed { parent, mode, umask, uid, gid, .. } = call else { return };
        self.mutate(Mutation::CreateUnnamed { parent, mode, umask, uid, gid }, Purpose::Create(id, call));
    }

    /// `span`: the stretch of caching in which it was asked for.
    pub(crate) fn created(&mut self, id: CallId, call: Call, span: u64, result: Result<Outcome, ClientError>) {
        self.create_answered(id, call, span, result);
        self.let_names_go(id);
    }

    fn create_answered(&mut self, id: CallId, call: Call, span: u64, result: Result<Outcome, ClientError>) {
        let (mode, unnamed) = match call {
            Call::Create { open: Some(mode), .. } => (mode, false),
            Call::CreateUnnamed { open, .. } => (open, true),
            _ => return,
        };
        let (attributes, new) = match result {
            Ok(Outcome::Created { attributes, new, .. }) => (attributes, new),
            Ok(Outcome::OpenElsewhere { inode, .. }) => return self.await_open(id, call, (inode, mode.access())),
            Ok(_) => {
                return self
                    .complete(id, Err(ClientError::Protocol { detail: "unexpected reply to a create request" }));
            }
            Err(error) => return self.complete(id, Err(error)),
        };
        if attributes.kind != FileKind::File {
            return self.complete(id, Ok(Reply::Created { attributes, new, handle: None }));
        }
        // The service records the open unless a lease has covered it.
        let (caching, now) = (self.caching() || self.early.is_creating(attributes.inode), self.session.span);
        let at = self.control.answered_at;
        let file = self.ensure_file(&attributes, at);
        if file.closing {
            // It was there before, and our closing it is under way: found again after that, it is recorded as open.
            return file.parked.push((id, call));
        }
        file.bound_held |= attributes.size_bound > 0;
        // An orphan's openers are recorded in any case; and what was asked for in another stretch may be: to close once too often is no harm.
        file.opener |= !caching || unnamed || span != now;
        file.recorded |= !caching || unnamed;
        file.recorded_writes |= (mode.write && (!caching || span != now)) || unnamed;
        if self.control.closed_meanwhile.remove(&attributes.inode) && !caching {
            // It was opened and closed through another handle since: what the service had on record of the creation went with that.
            let open = Mutation::Open { inode: attributes.inode, access: mode.access() };
            self.opening_begins(attributes.inode);
            let created = Outcome::Created { attributes, new, inherited: false };
            return self.mutate(open, Purpose::OpenCreated(id, Box::new((call, created))));
        }
        if !self.waits(id) {
            // Nobody will close it: the file retires by itself.
            return;
        }
        if caching && new {
            self.names.open(attributes.inode);
        }
        if mode.write && !new && !self.shares() {
            self.reconnect.uses.add(attributes.inode, Use::Write);
        }
        let mut shown = attributes;
        let handle = self.add_handle(&mut shown, at, mode);
        self.complete(id, Ok(Reply::Created { attributes: shown, new, handle: Some(handle) }));
    }

    /// What was created is on record as open once more.
    pub(crate) fn created_opened(
        &mut self,
        id: CallId,
        (call, created): (Call, Outcome),
        span: u64,
        result: Result<Outcome, ClientError>,
    ) {
        created.attributes().for_each(|attributes| self.opening_done(attributes.inode));
        let result = match result {
            Ok(Outcome::Attributes { .. }) => Ok(created),
            Ok(_) => Err(NamespaceError::Busy.into()),
            Err(error) => Err(error),
        };
        self.create_answered(id, call, span, result);
    }

    pub(crate) fn open(&mut self, id: CallId, inode: InodeId, mode: OpenMode) {
        self.open_or_ask(id, inode, mode, !mode.write && self.holds_leases());
    }

    /// `may_get_lease`: a query may bring a read lease, which spares the open and the close a commit each.
    fn open_or_ask(&mut self, id: CallId, inode: InodeId, mode: OpenMode, may_get_lease: bool) {
        if let Some(parked) = self.removing.get_mut(&inode) {
            return parked.push((id, Call::Open { inode, mode }));
        }
        if let Some(file) = self.files.get_mut(&inode)
            && file.closing
        {
            return file.parked.push((id, Call::Open { inode, mode }));
        }
        if self.files.get(&inode).is_some_and(|file| file.gone && !file.is_open()) {
            return self.complete(id, Err(ClientError::Stale));
        }
        if self.may(inode, Rights::OPEN)
            && let Some((attributes, at)) = self.names.attributes_at(inode)
        {
            if mode.write {
                self.write_leases.used(inode, self.now);
            }
            return self.opened(id, attributes, at, mode);
        }
        if !mode.write
            && self.names.quiet(inode).is_some()
            && self.shares()
            && let Some((attributes, at)) = self.leased_attributes(inode)
        {
            self.timer(self.now + RECORD_AFTER, Timer::File(inode));
            return self.opened(id, attributes, at, mode);
        }
        self.opening_begins(inode);
        if self.caching() || may_get_lease || self.is_recorded(inode, mode) {
            self.query(Some(inode), Purpose::Open(id, inode, mode));
        } else {
            self.mutate(Mutation::Open { inode, access: mode.access() }, Purpose::Open(id, inode, mode));
        }
    }

    pub(crate) fn open_answered(
        &mut self,
        id: CallId,
        inode: InodeId,
        mode: OpenMode,
        request: Option<&Request>,
        result: Result<Outcome, ClientError>,
    ) {
        self.opening_done(inode);
        let attributes = match result {
            Ok(Outcome::Attributes { attributes, .. }) => attributes,
            Ok(Outcome::OpenElsewhere { .. }) => {
                return self.await_open(id, Call::Open { inode, mode }, (inode, mode.access()));
            }
            Ok(_) => {
                return self.complete(id, Err(ClientError::Protocol { detail: "unexpected reply to an open request" }));
            }
            Err(error) => return self.complete(id, Err(error)),
        };
        if matches!(request, Some(Request::Mutate(_))) && attributes.kind == FileKind::File {
            let file = self.ensure_file(&attributes, self.control.answered_at);
            (file.opener, file.recorded) = (true, true);
            file.recorded_writes |= mode.write;
        } else if !self.caching() && !self.is_recorded(inode, mode) && self.waits(id) {
            // The open must be recorded, unless the answer has brought a lease.
            return self.open_or_ask(id, inode, mode, false);
        }
        if self.waits(id) {
            self.opened(id, attributes, self.control.answered_at, mode);
        }
    }

    /// Puts on record that a file is open here which was opened under a lease.
    pub(crate) fn record_open(&mut self, inode: InodeId) {
        let shares = self.must_record_opens(inode);
        let file = self.files.get_mut(&inode).filter(|file| shares && file.is_unrecorded() && !file.recording);
        if let Some(file) = file {
            file.recording = true;
            self.tell_open(inode);
        }
    }

    /// Whether the service must be told that a file is open: no release of a write lease will tell it.
    pub(crate) fn must_record_opens(&self, inode: InodeId) -> bool {
        self.shares() && self.write_leases.excluding(inode, Rights::OPEN).is_none()
    }

    /// Tells the service that a file is open here for reading.
    pub(crate) fn tell_open(&mut self, inode: InodeId) {
        self.opening_begins(inode);
        self.mutate(Mutation::Open { inode, access: Access::Read }, Purpose::RecordOpen(inode));
    }

    /// The service has called something back, or may have: it hears that this is given up when it knows that the file is open.
    pub(crate) fn owe_open(&mut self, inode: InodeId) {
        if self.must_record_opens(inode) && self.files.get(&inode).is_some_and(File::is_unrecorded) {
            self.leases.owed.insert(inode);
            self.record_open(inode);
        }
    }

    pub(crate) fn open_recorded(&mut self, inode: InodeId, result: Result<Outcome, ClientError>) {
        self.opening_done(inode);
        if let Some(file) = self.files.get_mut(&inode) {
            file.recording = false;
            match result {
                Ok(Outcome::Attributes { .. }) => (file.opener, file.recorded) = (true, true),
                Err(ClientError::Namespace(_)) => self.vanished(inode),
                // Its policy is another one since, and somebody else has it open.
                Ok(_) | Err(_) => {
                    file.opened_at = self.now;
                    self.timer(self.now + RECORD_AFTER, Timer::File(inode));
                }
            }
        }
        self.leases.owed.remove(&inode);
        if self.leases.owed.is_empty() {
            if std::mem::take(&mut self.leases.renewal_held) {
                self.renew();
            }
            self.unlease();
        }
    }

    pub(crate) fn opening_begins(&mut self, inode: InodeId) {
        *self.opening.entry(inode).or_insert(0) += 1;
    }

    pub(crate) fn opening_done(&mut self, inode: InodeId) {
        if let Some(count) = self.opening.get_mut(&inode) {
            *count -= 1;
            if *count == 0 {
                self.opening.remove(&inode);
            }
        }
        self.touched.insert(inode);
    }

    /// Whether the service has it on record that a file is open here, and for that. It has what it was told when caching ended, and since.
    fn is_recorded(&self, inode: InodeId, mode: OpenMode) -> bool {
        let writes = |file: &File| file.recorded_writes && file.writers > 0;
        let file = self.files.get(&inode).filter(|file| self.shares() && file.recorded);
        file.is_some_and(|file| !mode.write || writes(file))
    }

    fn opened(&mut self, id: CallId, mut attributes: Attributes, at: LogIndex, mode: OpenMode) {
        match attributes.kind {
            FileKind::File => {}
            FileKind::Directory => return self.complete(id, Err(NamespaceError::IsDirectory.into())),
            _ => return self.complete(id, Err(NamespaceError::Invalid.into())),
        }
        let (inode, handle) = (attributes.inode, self.add_handle(&mut attributes, at, mode));
        if mode.write && !self.shares() {
            self.reconnect.uses.add(inode, Use::Write);
        }
        let keep_cache = match self.rights(inode).has(Rights::OPEN) {
            // Pages from before caching started may be older than what others wrote then.
            true => self.names.open(inode),
            false => self.names.quiet(inode).is_some() && self.files[&inode].writers == 0,
        };
        self.complete(id, Ok(Reply::Opened { handle, attributes, keep_cache }));
    }

    /// The file of an inode, made if it is not in use yet.
    pub(crate) fn ensure_file(&mut self, attributes: &Attributes, at: LogIndex) -> &mut File {
        let (request_bytes, now) = (self.config.request_bytes, self.now);
        self.touched.insert(attributes.inode);
        let at = names::confirmed(at);
        let is_in = |state| self.write_leases.is(attributes.inode, state);
        let (recalled, news) = (is_in(LeaseState::Draining) || is_in(LeaseState::Releasing), &mut self.news);
        self.files.entry(attributes.inode).or_insert_with(|| {
            *news += 1;
            let mut file = File::new(attributes.clone(), (at, *news), request_bytes, now);
            file.recalled = recalled;
            file
        })
    }

    /// One more handle; `attributes` are then as callers see them.
    fn add_handle(&mut self, attributes: &mut Attributes, at: LogIndex, mode: OpenMode) -> HandleId {
        let (handle, now) = (self.handle(), self.now);
        if mode.write {
            self.names.end_quiet(attributes.inode);
        }
        let file = self.ensure_file(attributes, at);
        if !file.is_open() {
            file.opened_at = now;
        }
        file.handles += 1;
        file.writers += u32::from(mode.write);
        file.show(attributes);
        self.handles.insert(handle, Handle { inode: attributes.inode, mode, stream: Stream::default() });
        handle
    }

    pub(crate) fn release(&mut self, id: CallId, handle: HandleId) {
        let Some(open) = self.handles.remove(&handle) else {
            return self.complete(id, Err(ClientError::BadHandle));
        };
        let file = self.files.get_mut(&open.inode).expect("a handle keeps its file");
        file.handles -= 1;
        file.writers -= u32::from(open.mode.write);
        file.closed_at = self.now;
        file.losses.forget(handle);
        self.touched.insert(open.inode);
        self.complete(id, Ok(Reply::Done));
    }

    pub(crate) fn flush(&mut self, id: CallId, handle: HandleId) {
        let Some(open) = self.handles.get(&handle) else { return self.complete(id, Err(ClientError::BadHandle)) };
        let inode = open.inode;
        if open.mode.write && self.config.flush_on_close {
            self.start(id, Call::Fsync { inode, handle: Some(handle), data_only: false });
        } else if open.mode.write {
            self.close_when_secured(id, inode, handle);
        } else if self.files.get(&inode).is_some_and(|file| file.writers > 0) {
            // A reader must not consume the error that a writer is to get.
            self.complete(id, Ok(Reply::Done));
        } else {
            self.answer_close(id, inode, handle);
        }
    }

    /// Answers a `close`, with the error of a lost write if one is unreported.
    pub(crate) fn answer_close(&mut self, id: CallId, inode: InodeId, handle: HandleId) {
        // Programs ignore the result of closing a file that they have only read.
        let writes = self.handles.get(&handle).is_some_and(|open| open.mode.write);
        let error = self.take_loss(id, inode, Some(handle), writes);
        self.complete(id, error.map_or(Ok(Reply::Done), Err));
    }

    /// The error of a lost write that a `close` or `fsync` is to report. `heeded`: the unmount need not report it again.
    pub(crate) fn take_loss(
        &mut self,
        id: CallId,
        inode: InodeId,
        handle: Option<HandleId>,
        heeded: bool,
    ) -> Option<ClientError> {
        let file = self.files.get_mut(&inode)?;
        let error = file.losses.take(handle)?;
        if heeded {
            self.losses.told((inode, &mut file.losses), &mut self.notes);
        }
        self.touched.insert(inode);
        self.note_failed(id, &error);
        Some(error)
    }

    /// Whether the service is going to hear that a file is closed, and has nothing else to hear of it.
    pub(crate) fn tells_closing(&self, file: &File) -> bool {
        let live = matches!(self.session.state, State::Live) && !self.session.telling();
        live && file.opener && !file.is_open() && file.is_told()
    }

    /// Forgets a file that nobody uses and that has nothing left to say.
    pub(crate) fn retire(&mut self, inode: InodeId) {
        let (telling, opening) = (self.session.telling(), self.opening.contains_key(&inode));
        let Some(file) = self.files.get_mut(&inode) else { return };
        let live = matches!(self.session.state, State::Live);
        let done_writing =
            file.recorded && file.recorded_writes && file.is_open() && file.writers == 0 && !file.recalled;
        if done_writing && file.is_settled() && !opening && !telling && live {
            // Another host may be waiting to write. Whoever opens it here meanwhile waits for the answer.
            (file.closing, file.recorded_writes) = (true, false);
            self.end_delegation(inode);
            self.control.closing(inode);
            return self.mutate(Mutation::Close { inode, keep_reading: true }, Purpose::Close(inode));
        }
        let known = !self.early.changes(inode);
        let settled = file.is_told() && (!file.bound_held || file.opener);
        let idle = known && !file.is_open() && settled && file.parked.is_empty() && file.syncs.is_empty();
        // A read that is under way keeps what it reads, even if its handle is closed already; so does a search for holes.
        if !idle || opening || self.reads.any_of(inode) || self.seeks.any_of(inode) {
            return;
        }
        if !file.opener {
            self.files.remove(&inode);
            self.buffer.forget(inode);
        } else if !telling && live && !file.recalled {
            // While the service is being told who is open, a closing might overtake the list that names it.
            (file.closing, file.bound_held, file.base.size_bound) = (true, false, 0);
            self.names.put_bound(inode, 0);
            (file.opener, file.recorded, file.recorded_writes) = (false, false, false);
            self.end_delegation(inode);
            self.control.closing(inode);
            self.mutate(Mutation::Close { inode, keep_reading: false }, Purpose::Close(inode));
        }
    }

    pub(crate) fn closed(&mut self, inode: InodeId) {
        if let Some((id, result)) = self.closing_removed.remove(&inode) {
            self.call_answered(id, result);
        }
        if let Some(file) = self.files.get_mut(&inode) {
            file.closing = false;
        }
        let open = self.files.get(&inode).is_some_and(File::is_open);
        if !open && self.names.attributes(inode).is_some_and(|attributes| attributes.links == 0) {
            // Nobody here holds on to it any more, and it has no name.
            self.names.remove(inode);
        }
        self.touched.insert(inode);
    }

    /// The service knows what is open, or is to be told anew: whoever waited for that goes on.
    pub(crate) fn told(&mut self) {
        for (id, call) in std::mem::take(&mut self.session.after_telling) {
            self.start(id, call);
        }
    }

    // ---- open elsewhere ----

    /// Another session has a file open, and may not at the same time: the call begins anew when it has not.
    fn await_open(&mut self, id: CallId, call: Call, (inode, access): (InodeId, Access)) {
        if !self.waits(id) {
            return;
        }
        let since = self.open_waits.get(&id).map_or(self.now, |wait| wait.since);
        let waited_ms = u32::try_from(self.now.since(since).as_millis()).unwrap_or(u32::MAX);
        let request = Request::Query(Query::AwaitOpen { inode, access, waited_ms });
        let purpose = Purpose::AwaitOpen(id, Box::new(call));
        let number = self.control_start(ShardId::VOLUMES, request, purpose, Some(WAIT_HOLD));
        self.open_waits.insert(id, OpenWait { since, number: Some(number) });
    }

    pub(crate) fn open_awaited(&mut self, id: CallId, call: Call, result: Result<Outcome, ClientError>) {
        if let Some(wait) = self.open_waits.get_mut(&id) {
            wait.number = None;
        }
        match result {
            Ok(_) => self.start(id, call),
            Err(error) => self.complete(id, Err(error)),
        }
    }

    /// Nobody waits for a call any more, nor does it.
    pub(crate) fn forget_open_wait(&mut self, id: CallId) {
        if let Some(number) = self.open_waits.remove(&id).and_then(|wait| wait.number) {
            self.control_drop(number);
        }
    }
}
