//! A file's lane: publishing sizes and times, asking for room, truncating, zeroing; one at a time and in this order of need.

use crate::assembly::Content;
use crate::call::{Call, CallId};
use crate::control::{Published, Purpose};
use crate::core::ClientCore;
use crate::data::{DataPurpose, chunk_key};
use crate::error::ClientError;
use crate::file::{Change, File, Lane, Sending};
use crate::room::{Need, blocks};
use crate::session::Caching;
use holdfast_types::limits::{CHUNK_BYTES, FILE_BYTES_MAX};
use holdfast_types::size::MIB;
use holdfast_types::{ChunkIndex, ChunkKey, InjectedBug, InodeId, Sequence, ShardId};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::lease::Rights;
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{FileKind, Mutation, NamespaceError, Outcome, Query, SetAttributes};
use std::collections::BTreeMap;
use std::time::Duration;

/// What a growing file asks for beyond its end at the most; asked again when a quarter of it is left, or half of what there is.
const RESERVE_BYTES: u64 = 64 * MIB;
/// A stream publishes its size in between, so that its bound stays near the size.
const PUBLISH_BYTES: u64 = 512 * MIB;
/// How long an answer may be held while old bytes are being removed.
pub(crate) const TRIM_HOLD: Duration = Duration::from_secs(10);

impl ClientCore {
    /// Has a change made: by the service, which is asked, or early.
    pub(crate) fn mutate(&mut self, mutation: Mutation, purpose: Purpose) {
        if let Some((mutation, purpose)) = self.answer_early(mutation, purpose) {
            self.control_start(ShardId::VOLUMES, Request::Mutate(mutation), purpose, None);
        }
    }

    /// Asks for attributes.
    pub(crate) fn query(&mut self, inode: Option<InodeId>, purpose: Purpose) {
        let inode = inode.unwrap_or(InodeId::ROOT);
        let only_looks = matches!(purpose, Purpose::Size(..) | Purpose::ReadCheck(_) | Purpose::SeekCheck(_));
        if only_looks && let Some((attributes, at)) = self.leased_attributes(inode) {
            self.learn_file(&attributes, at);
            return self.looked(purpose, Ok(Outcome::Attributes { attributes }));
        }
        self.ask(Query::GetAttributes { inode }, purpose);
    }

    /// What a reader wanted to know of a file is known.
    pub(crate) fn looked(&mut self, purpose: Purpose, result: Result<Outcome, ClientError>) {
        match purpose {
            Purpose::Size(id, call) => self.sized(id, *call, result),
            Purpose::ReadCheck(number) => self.read_checked(number, result),
            Purpose::SeekCheck(number) => self.seek_checked(number, result),
            other => unreachable!("{other:?} is not a read-only request"),
        }
    }

    /// Starts the next change of a file's metadata, if one is due and may go.
    pub(crate) fn run_lane(&mut self, inode: InodeId) {
        // What early changes make of it is not known to the service yet, which may not know the file itself.
        let known = !self.early.changes(inode);
        let Some(file) = self.files.get_mut(&inode).filter(|f| f.lane.is_none() && known) else { return };
        if file.refresh {
            return self.ask_again(inode);
        }
        let stale = !file.gone && !file.is_fresh(file.wants_fresh);
        // The service hears first of bytes that may stand beyond the size, or it would not remove those that go.
        let touches_data = file.changes.front().is_some_and(Change::touches_data);
        let in_doubt = touches_data && !file.gone && (file.standing > 0 || !file.doubtful.is_empty());
        if !file.changes.is_empty() && (stale || !in_doubt) {
            return if stale { self.ask_again(inode) } else { self.run_change(inode) };
        }
        if file.gone {
            return self.fail_appends(inode, &ClientError::Stale);
        }
        if file.standing > file.limit() {
            let standing = file.standing;
            return self.reserve(inode, standing);
        }
        if file.standing > 0 {
            file.unpublished_end = file.unpublished_end.max(std::mem::take(&mut file.standing));
        }
        if !file.doubtful.is_empty() {
            return self.check_doubtful(inode);
        }
        if touches_data {
            return self.run_change(inode);
        }
        let (end, limit) = (file.dirty.end(), file.limit());
        let is_awaited = !file.syncs.is_empty();
        if self.publish_due(inode) {
            if is_awaited && self.rights(inode) == Rights::DELEGATION {
                self.missed_lease(inode);
            }
            self.publish(inode);
        } else if (end > limit && !self.reclaim.refused.contains(&inode)) || self.reserve_ahead(inode) {
            self.reserve(inode, end);
        } else if stale {
            self.ask_again(inode);
        } else if self
            .files
            .get(&inode)
            .is_some_and(|f| !f.appends.is_empty() && (self.has_alone(inode) || !f.bound_held))
        {
            self.begin_appends(inode);
        }
    }

    /// Asks what the file is like now.
    fn ask_again(&mut self, inode: InodeId) {
        let Some(file) = self.files.get_mut(&inode) else { return };
        file.refresh = false;
        file.lane = Some(Lane::Refresh);
        file.freshening = file.wants_fresh;
        self.query(Some(inode), Purpose::Refresh(inode));
    }

    /// Asks storage what became of bytes that were written through while others cut the file.
    fn check_doubtful(&mut self, inode: InodeId) {
        let volume = self.session.volume().clone();
        let Some(file) = self.files.get_mut(&inode) else { return };
        if file.base.trim_from.is_some() {
            // Not before the cut is made everywhere.
            return self.await_trim(inode);
        }
        let chunk = |start: u64| chunk_key(&volume, &file.base, ChunkIndex(start / CHUNK_BYTES));
        let asked: BTreeMap<Sequence, ChunkKey> =
            file.doubtful.iter().filter_map(|(start, sent)| Some((sent.sequence?, chunk(*start)))).collect();
        file.lane = Some(Lane::Check { left: asked.len() });
        for (sequence, chunk) in asked {
            let purpose = DataPurpose::Check { inode, sequence };
            self.data_start(chunk.index, inode, ChunkOp::Made { chunk, sequence }, Vec::new(), purpose);
        }
    }

    /// Storage has said whether bytes in doubt stand. If so the file was cut before they were made, and they make it longer again; if not
    /// they went with the cut.
    pub(crate) fn checked(&mut self, inode: InodeId, sequence: Sequence, result: Result<bool, ClientError>) {
        self.touched.insert(inode);
        let Some(file) = self.files.get_mut(&inode) else { return };
        if let Some(Lane::Check { left }) = &mut file.lane {
            *left -= 1;
            if *left == 0 {
                file.lane = None;
            }
        }
        let about = |(_, sent): &(u64, Sending)| sent.sequence == Some(sequence);
        let (known, rest): (Vec<_>, Vec<_>) = std::mem::take(&mut file.doubtful).into_iter().partition(about);
        file.doubtful = rest;
        if !matches!(result, Ok(true)) {
            known.iter().for_each(|(start, sent)| file.let_go(*start, sent.end));
        }
        match result {
            Ok(true) => {
                for (start, sent) in known {
                    if sent.generation == file.base.generation {
                        file.standing = file.standing.max(sent.end);
                        file.unconfirmed.push((start, sent));
                    }
                }
            }
            Ok(false) => {}
            Err(error) => {
                if let Some(number) = known.iter().map(|(_, sent)| sent.number).min() {
                    self.lost(inode, number, error);
                }
            }
        }
    }

    // ---- publishing ----

    fn publish_due(&self, inode: InodeId) -> bool {
        let file = &self.files[&inode];
        let oldest = file.oldest_unsafe();
        let alone = self.rights(inode).has(Rights::DEFER_SIZE);
        let asked = file.syncs.iter().any(|sync| sync.target < oldest && file.is_unpublished_for(sync, alone));
        if asked {
            return true;
        }
        let delay = self.config.writeback_delay;
        if file.size_due(delay).is_some_and(|at| at <= self.now) && self.unbroken_end(inode) > file.base.size {
            return true;
        }
        if !file.is_clean() {
            let ahead = file.unpublished_end > file.base.size + PUBLISH_BYTES;
            return ahead && self.unbroken_end(inode) > file.base.size + PUBLISH_BYTES / 2;
        }
        // Who tells the service that he has closed the file gives back the room with that.
        let closes = self.tells_closing(file) && !file.recalled;
        if !self.has_alone(inode) || file.recalled || self.reclaims() {
            return file.needs_publish(false) || (file.bound_held && !closes);
        }
        let idle = !file.is_open() && file.closed_at + delay <= self.now;
        let release = file.bound_held && !closes && (self.is_done_writing(file) || idle);
        release || (file.needs_publish(false) && file.written_at + delay <= self.now)
    }

    /// Whether a delegation is about to end because the file's last writer has closed it.
    fn is_done_writing(&self, file: &File) -> bool {
        file.is_done_writing() && self.write_leases.rights(file.inode) == Rights::DELEGATION
    }

    /// How long a file may be said to be: see [`File::unbroken_end`].
    fn unbroken_end(&self, inode: InodeId) -> u64 {
        let file = &self.files[&inode];
        file.unbroken_end(file.size_due(2 * self.config.writeback_delay).is_some_and(|at| at <= self.now))
    }

    fn publish(&mut self, inode: InodeId) {
        let keep = self.has_alone(inode);
        let Some(file) = self.files.get(&inode) else { return };
        let done = !file.is_open() || self.is_done_writing(file) || self.reclaims();
        let release = file.bound_held && (!keep || done || file.recalled) && self.may_release(file);
        self.publish_with(inode, release);
    }

    /// Whether all that stands beyond the size once the file is published is nothing of this host's.
    fn may_release(&self, file: &File) -> bool {
        let published = if self.has_alone(file.inode) { file.stored_end() } else { file.unpublished_end };
        file.is_clean() && !file.reaches_beyond(published)
    }

    fn publish_with(&mut self, inode: InodeId, release: bool) {
        let keep = self.has_alone(inode);
        let oldest = self.files[&inode].oldest_unsafe();
        // Who waits for a write has the file end behind it; but nobody is shown a part that somebody else is just appending.
        let asked = self.files[&inode].syncs.iter().filter(|sync| sync.target < oldest).map(|sync| sync.end).max();
        let unbroken = self.unbroken_end(inode).max(asked.unwrap_or(0));
        let ahead = self.config.bugs.has(InjectedBug::SizeAheadOfBytes);
        let Some(file) = self.files.get_mut(&inode) else { return };
        // What others have made of the size meanwhile is theirs to say.
        let known = if keep { file.base.size } else { 0 };
        let known = if ahead { file.size() } else { known };
        let published = Published {
            covers: oldest - 1,
            size: file.unpublished_end.min(unbroken).max(known),
            mtime: file.mtime.unwrap_or(file.base.mtime),
            clear_set_ids: file.clear_set_ids,
            sparse: file.sparse,
        };
        file.lane = Some(Lane::Publish { release });
        file.freshening = file.wants_fresh;
        file.confirming = file.unconfirmed.len();
        file.confirm_to = if unbroken < file.unpublished_end { unbroken } else { u64::MAX };
        let mutation = Mutation::Publish {
            inode,
            generation: file.base.generation,
            size: published.size,
            mtime: published.mtime,
            release,
            clear_set_ids: published.clear_set_ids,
            sparse: published.sparse,
        };
        self.mutate(mutation, Purpose::Publish(inode, published));
    }

    pub(crate) fn published(&mut self, inode: InodeId, published: Published, result: Result<Outcome, ClientError>) {
        self.touched.insert(inode);
        let Some(file) = self.files.get_mut(&inode) else { return };
        let released = matches!(file.lane.take(), Some(Lane::Publish { release: true }));
        if released && !matches!(result, Err(ClientError::Namespace(NamespaceError::Stale))) {
            // What the service found stale it did not do, and that goes for the release.
            file.bound_held = false;
        }
        match result {
            Ok(outcome) => {
                file.fresh_to = file.freshening;
                let again = match &outcome {
                    Outcome::Attributes { attributes, .. } => file.confirm(attributes),
                    _ => None,
                };
                let covers = again.map_or(published.covers, |number| published.covers.min(number - 1));
                file.published_to = file.published_to.max(covers);
                file.clear_set_ids &= !published.clear_set_ids;
                file.sparse &= !published.sparse;
                if file.mtime == Some(published.mtime) {
                    file.mtime = None;
                }
                if file.unpublished_end <= published.size {
                    file.unpublished_end = 0;
                }
                file.unpublished_since = self.now;
                if again.is_some() {
                    file.unpublished_end = 0;
                }
            }
            Err(ClientError::Namespace(NamespaceError::Stale)) if !file.unconfirmed.is_empty() => {
                // Another host has cut the file at the same time, and our bytes perhaps with it: what it is like now tells which.
                file.unpublished_end = 0;
                file.refresh = true;
            }
            Err(ClientError::Namespace(NamespaceError::NotFound | NamespaceError::Stale)) => {
                // The inode is gone, or another host has cut the file at the same time, and our bytes with it.
                let grown = file.unpublished_end > file.base.size;
                let alone = grown
                    && (self.write_leases.rights(inode).has(Rights::BUFFER_DATA)
                        || self.session.caching == Caching::On);
                file.drop_unpublished();
                file.refresh = true;
                if alone && file.is_open() {
                    self.lost(inode, 0, ClientError::Stale);
                }
            }
            Err(error) => {
                file.drop_unpublished();
                self.lost(inode, 0, error);
            }
        }
    }

    /// The inode is not there any more.
    pub(crate) fn vanished(&mut self, inode: InodeId) {
        self.names.remove(inode);
        self.pages.remove_file(inode);
        let Some(file) = self.files.get_mut(&inode) else { return };
        file.gone = true;
        file.unverified = false;
        file.bound_held = false;
        file.dirty.cut(0, u64::MAX);
        file.unconfirmed.clear();
        file.doubtful.clear();
        file.standing = 0;
        file.drop_unpublished();
        self.recount(inode);
        self.touched.insert(inode);
        self.room_made();
    }

    // ---- room to write ----

    /// Whether a growing file nears the end of what it was promised.
    fn reserve_ahead(&self, inode: InodeId) -> bool {
        let file = &self.files[&inode];
        let (end, known) = (file.dirty.end(), file.limit().max(file.asked_bound));
        self.has_alone(inode)
            && !self.reclaims()
            && file.bound_held
            && end > file.base.size
            && end + (RESERVE_BYTES / 4).min(known / 2) > known
            && end + self.ahead(inode, end) / 2 > known
            && file.limit() < FILE_BYTES_MAX
    }

    /// Bytes that a file asks for beyond its end. As much again: what is reserved has to be cleaned up with a file that goes, and most files stay
    /// small. A chunk at the least, but where it counts in a limit: many small files would leave no room for the next.
    fn ahead(&self, inode: InodeId, end: u64) -> u64 {
        if !self.has_alone(inode) || self.reclaims() || self.files.get(&inode).is_none_or(|file| file.writers == 0) {
            return 0;
        }
        let least = if self.is_limited() { blocks(end) - end } else { CHUNK_BYTES };
        end.clamp(least, RESERVE_BYTES).min(self.room_to_spare())
    }

    fn reserve(&mut self, inode: InodeId, end: u64) {
        let bound = (end + self.ahead(inode, end)).min(FILE_BYTES_MAX);
        self.pay(Need { inode, end: bound, stored: 0 });
        let Some(file) = self.files.get_mut(&inode) else { return };
        file.lane = Some(Lane::Reserve);
        file.freshening = file.wants_fresh;
        (file.asked_bound, file.asked_least) = (bound, end);
        let mutation = Mutation::Reserve { inode, generation: file.base.generation, bound, least: end };
        let purpose = Purpose::Reserve(inode);
        self.control_start(ShardId::VOLUMES, Request::Mutate(mutation), purpose, Some(TRIM_HOLD));
    }

    pub(crate) fn reserved(&mut self, inode: InodeId, result: Result<Outcome, ClientError>) {
        self.touched.insert(inode);
        let (shares, stands) = (self.shares_file(inode), self.reclaim.asking_again.remove(&inode));
        let Some(file) = self.files.get_mut(&inode) else { return };
        file.lane = None;
        let short = file.base.size_bound < file.asked_least;
        match result {
            Ok(_) if !short => {
                file.hold_bound();
                file.fresh_to = file.freshening;
            }
            Ok(_) if shares => {
                // Another host has cut the file since, and our room with it.
                file.bound_held = false;
                file.refresh = true;
            }
            Ok(_) => {
                file.hold_bound();
                self.no_room(inode, ClientError::Protocol { detail: "the size reservation is smaller than requested" });
            }
            Err(ClientError::Namespace(NamespaceError::NotFound)) => self.vanished(inode),
            Err(ClientError::Namespace(NamespaceError::Stale)) => {
                file.refresh = true;
                file.standing = 0;
            }
            Err(error) => {
                file.standing = 0;
                if error != NamespaceError::Quota.into() || shares {
                    self.no_room(inode, error);
                } else if !stands {
                    self.reclaim_for(inode);
                } else if self.room.take_broken_promise(file) {
                    self.overdraw(inode);
                } else {
                    self.no_room(inode, error);
                }
            }
        }
    }

    /// What was written beyond the bound can never be stored.
    fn no_room(&mut self, inode: InodeId, error: ClientError) {
        let Some(file) = self.files.get_mut(&inode) else { return };
        let (limit, number) = (file.limit(), file.oldest_unsafe());
        if file.dirty.end() > limit {
            file.dirty.cut(limit, u64::MAX);
            self.room_refused(inode);
            self.recount(inode);
            self.lost(inode, number, error);
            self.room_made();
        }
    }

    pub(crate) fn refreshed(&mut self, inode: InodeId, result: Result<Outcome, ClientError>) {
        let alone = !self.shares_file(inode);
        self.touched.insert(inode);
        if let Some(file) = self.files.get_mut(&inode) {
            file.lane = None;
        }
        match result {
            Ok(_) => {
                if let Some(file) = self.files.get_mut(&inode) {
                    file.fresh_to = file.freshening;
                    // Unless this was asked before caching began: then it is asked again.
                    file.unverified &= file.refresh;
                    if alone && file.base.size_bound > 0 {
                        // An earlier life of this client was given it.
                        file.hold_bound();
                    }
                    (file.confirming, file.confirm_to) = (file.unconfirmed.len(), u64::MAX);
                    let now = file.base.clone();
                    file.confirm(&now);
                }
            }
            Err(ClientError::Namespace(_)) => self.vanished(inode),
            Err(error) => {
                if let Some(file) = self.files.get_mut(&inode) {
                    file.refresh |= file.unverified;
                }
                self.lost(inode, 0, error);
            }
        }
    }

    /// Waits until bytes of a truncation are removed, before anything is written there.
    pub(crate) fn await_trim(&mut self, inode: InodeId) {
        let Some(file) = self.files.get_mut(&inode).filter(|f| !f.awaiting_trim) else { return };
        file.awaiting_trim = true;
        let request = Request::Query(Query::AwaitTrim { inode });
        self.control_start(ShardId::VOLUMES, request, Purpose::Trim(inode), Some(TRIM_HOLD));
    }

    pub(crate) fn trimmed(&mut self, inode: InodeId, result: Result<Outcome, ClientError>) {
        self.touched.insert(inode);
        let Some(file) = self.files.get_mut(&inode) else { return };
        file.awaiting_trim = false;
        match result {
            Ok(_) => {}
            Err(ClientError::Namespace(NamespaceError::NotFound | NamespaceError::Stale)) => self.vanished(inode),
            Err(error) => {
                let (number, trim) = (file.oldest_unsafe(), file.base.trim_from.unwrap_or(u64::MAX));
                file.dirty.cut(trim, u64::MAX);
                self.recount(inode);
                self.lost(inode, number, error);
            }
        }
    }

    // ---- truncating, zeroing, setting ----

    pub(crate) fn set_attributes(&mut self, id: CallId, inode: InodeId, set: SetAttributes) {
        if set.atime.is_some() {
            self.accesses.forget(inode);
        }
        if !self.files.contains_key(&inode) && set.size.is_some() {
            // A size meets buffered bytes: it needs a file, even if nobody has it open.
            match self.names.attributes_at(inode) {
                Some((attributes, at)) if self.caching() || self.may(inode, Rights::OPEN) => {
                    if attributes.kind == FileKind::File {
                        self.ensure_file(&attributes, at);
                    }
                }
                _ => {
                    let call = Call::SetAttributes { inode, set };
                    return self.query(Some(inode), Purpose::Resume(id, Box::new(call)));
                }
            }
        }
        self.set_attributes_known(id, inode, set);
    }

    /// As above, once the inode is known if it must be.
    pub(crate) fn set_attributes_known(&mut self, id: CallId, inode: InodeId, set: SetAttributes) {
        if set.size.is_none() && self.may_set_early(inode) {
            return self.run_set(id, inode, set, false);
        }
        if !self.take_room(id, Call::SetAttributes { inode, set: set.clone() }) {
            return;
        }
        match self.files.get_mut(&inode) {
            Some(file) => {
                file.changes.push_back(Change::Set { id, set, quiet: false });
                self.touched.insert(inode);
            }
            None => self.mutate(Mutation::SetAttributes { inode, set }, Purpose::Call(id)),
        }
    }

    fn run_change(&mut self, inode: InodeId) {
        let Some(file) = self.files.get(&inode) else { return };
        let touches_data = file.changes.front().is_some_and(Change::touches_data);
        if touches_data && !file.sending.is_empty() {
            return;
        }
        let grows = match file.changes.front() {
            Some(Change::Set { set: SetAttributes { size: Some(size), .. }, .. }) => *size >= file.size(),
            _ => false,
        };
        if grows && file.bound_held && self.may_release(file) {
            // With no bound held, nothing above the size has to be removed; otherwise the service removes what may be there.
            return self.publish_with(inode, true);
        }
        match self.files.get_mut(&inode).and_then(|file| file.changes.pop_front()) {
            Some(Change::Set { id, set, quiet }) => self.run_set(id, inode, set, quiet),
            Some(Change::Zero(zeroing)) => self.begin_zero(inode, zeroing),
            None => {}
        }
    }

    fn run_set(&mut self, id: CallId, inode: InodeId, set: SetAttributes, quiet: bool) {
        let alone = self.has_alone(inode);
        let Some(file) = self.files.get_mut(&inode) else { return };
        file.lane =
            Some(if set.size.is_some() { Lane::Change { left: 1 } } else { Lane::Set { mode: set.mode.is_some() } });
        if set.size.is_some() || set.mtime.is_some() {
            // What is set now is later than what was written before.
            file.mtime = None;
        }
        if let Some(size) = set.size {
            file.sparse &= size > 0;
            file.told_end = file.told_end.min(size);
            file.syncs.iter_mut().for_each(|sync| sync.end = sync.end.min(size));
            file.dirty.cut(size, u64::MAX);
            file.cut_unconfirmed(size, u64::MAX);
            file.standing = file.standing.min(size);
            self.pages.remove(inode, size, u64::MAX);
            if alone {
                self.reads.replaced(inode, size, u64::MAX, &Content::Zeros, None);
            } else {
                self.reads.overwritten(inode, size, u64::MAX);
            }
            self.recount(inode);
            self.room_cut(inode, size);
            self.room_made();
        }
        self.mutate(Mutation::SetAttributes { inode, set }, Purpose::Set { id, inode, quiet });
    }

    /// `quiet`: the attributes are nobody's reply.
    pub(crate) fn set_answered(
        &mut self,
        id: CallId,
        inode: InodeId,
        quiet: bool,
        result: Result<Outcome, ClientError>,
    ) {
        self.touched.insert(inode);
        if let Some(file) = self.files.get_mut(&inode) {
            let lane = file.lane.take();
            if result.is_ok() && matches!(lane, Some(Lane::Set { mode: true })) {
                // The mode is what it was set to. Bytes that were written before took the set-id bits of the old one.
                file.clear_set_ids = false;
            }
            if result.is_ok() && matches!(lane, Some(Lane::Change { .. })) {
                // The size is the service's now, whatever was stored before: above it all goes, below it is covered.
                file.unpublished_end = 0;
                if file.base.size_bound > 0 {
                    file.hold_bound();
                }
            }
        }
        if result.is_err() {
            self.room_refused(inode);
        }
        self.call_answered(id, if quiet { result.map(|_| Outcome::Done) } else { result });
    }
}
