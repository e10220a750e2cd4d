//! Builds the replies that carry attributes or names, and records what the kernel may cache of them.
//!
//! Invariant: such a reply is built and sent under a [`Pass`], which chooses its timeouts.

use super::access_time::AccessTimes;
use super::common::Common;
use super::compat::is_wal_index;
use super::view::MountView;
use crate::cache::{Asked, Cache, Carrier, Pass, Place, Recipient};
use crate::device::{Answer, Entry, Reply};
use crate::handles::Handles;
use crate::volume::Volume;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::{Attributes, FileKind};
use rustix::io::Errno;
use rustix::time::{ClockId, clock_gettime};
use std::sync::Arc;
use std::time::Duration;

/// The request whose reply gives the kernel a name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Naming {
    /// A lookup. It may revalidate a cached name, without the directory's lock.
    Lookup,
    /// A creation or a listing, whose caller holds the directory's lock.
    UnderLock,
}

/// Sends attributes and names to the kernel.
pub(super) struct Replies {
    volume: Arc<dyn Volume>,
    view: Arc<MountView>,
    cache: Arc<Cache>,
    handles: Arc<Handles>,
    access_times: Arc<AccessTimes>,
}

impl Replies {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            view: common.view.clone(),
            cache: common.cache.clone(),
            handles: common.handles.clone(),
            access_times: AccessTimes::new(common),
        })
    }

    /// Begins a reply.
    pub fn pass(&self) -> Pass<'_> {
        self.cache.pass(&*self.volume)
    }

    /// Builds and records a reply that names an inode. The caller sends it.
    pub fn entry(
        &self,
        pass: &Pass<'_>,
        reply: &Reply,
        naming: Naming,
        place: &Place,
        attributes: Attributes,
    ) -> Entry {
        let inode = attributes.inode;
        let revalidated_by = match naming {
            Naming::Lookup => self.cache.known().is_known(inode).then_some(reply.pid()),
            Naming::UnderLock => {
                // No rename to this name is in progress, and the inode has no other.
                if attributes.links == 1 || attributes.kind == FileKind::Directory {
                    self.cache.aliases().settle(inode);
                }
                None
            }
        };
        let is_directory = attributes.kind == FileKind::Directory;
        if is_directory {
            self.cache.places().put(inode, place);
        } else {
            self.note_no_directory(place);
        }
        let attributes_valid = self.record_attributes(pass, reply, &attributes, Carrier::Entry);
        if attributes.kind == FileKind::File && is_wal_index(&place.name) {
            self.cache.known().set_wal_index(inode);
        }
        let name_valid = pass.name(place, Some(inode), revalidated_by);
        pass.alias(&attributes, place, name_valid, (naming == Naming::Lookup).then(|| reply.pid()));
        if is_directory && name_valid.is_zero() {
            self.cache.names().doubt_places();
        }
        self.build_entry(attributes, name_valid, attributes_valid)
    }

    /// Like [`Self::entry`], without a name: for a new unnamed file, or for the inode of a file handle.
    pub fn unnamed_entry(&self, pass: &Pass<'_>, reply: &Reply, attributes: Attributes) -> Entry {
        let attributes_valid = self.record_attributes(pass, reply, &attributes, Carrier::Entry);
        self.build_entry(attributes, Duration::ZERO, attributes_valid)
    }

    fn build_entry(&self, attributes: Attributes, name_valid: Duration, attributes_valid: Duration) -> Entry {
        let node = self.view.node_of(attributes.inode);
        let generation = self.view.generation_of(node);
        Entry { node, generation, attributes: self.by_kernel_clock(attributes), name_valid, attributes_valid }
    }

    pub fn answer_entry(&self, reply: Reply, naming: Naming, place: &Place, attributes: Attributes) {
        let pass = self.pass();
        let entry = self.entry(&pass, &reply, naming, place, attributes);
        reply.finish(Ok(Answer::Entry(entry)));
    }

    /// Answers a lookup that has found nothing. Absent names are cached too: compilers and shells look for the same
    /// ones again and again.
    pub fn answer_absent(&self, reply: Reply, place: &Place) {
        let pass = self.pass();
        let valid = pass.name(place, None, None);
        self.cache.aliases().vacate(place);
        self.note_no_directory(place);
        reply.finish(if valid.is_zero() { Err(Errno::NOENT) } else { Ok(Answer::Absent(valid)) });
    }

    /// Answers such a lookup with an entry that is not the volume's, if there is one. The kernel keeps it no longer than
    /// it could keep the absence, so a new entry of that name replaces it at once.
    pub fn answer_in_place_of_absent(&self, reply: Reply, place: &Place, entry: Option<Entry>) {
        let pass = self.pass();
        self.note_no_directory(place);
        let Some(entry) = entry else { return reply.error(Errno::NOENT) };
        let name_valid = pass.name(place, None, Some(reply.pid())).min(entry.name_valid);
        reply.finish(Ok(Answer::Entry(Entry { name_valid, ..entry })));
    }

    /// A directory that loses its name by this reply may be a working directory, which needs its new one.
    fn note_no_directory(&self, place: &Place) {
        if self.cache.places().holds_no_directory(place) && self.volume.cache_ttl().is_zero() {
            self.cache.names().doubt_places();
        }
    }

    pub fn answer_attributes(&self, reply: Reply, attributes: Attributes) {
        let pass = self.pass();
        let valid = self.record_attributes(&pass, &reply, &attributes, Carrier::Attributes);
        reply.finish(Ok(Answer::Attributes(attributes, valid)));
    }

    /// Answers with attributes that no program may get from the kernel's cache.
    pub fn answer_uncached(&self, reply: Reply, attributes: Attributes) {
        let pass = self.pass();
        pass.attributes(
            &attributes,
            false,
            Recipient { thread: reply.pid(), asked: reply.asked() },
            Carrier::Attributes,
        );
        reply.finish(Ok(Answer::Attributes(attributes, Duration::ZERO)));
    }

    /// Answers `statx(2)`.
    pub fn answer_all_attributes(&self, reply: Reply, attributes: Attributes) {
        let pass = self.pass();
        let valid = self.record_attributes(&pass, &reply, &attributes, Carrier::Attributes);
        reply.finish(Ok(Answer::AllAttributes(attributes, valid)));
    }

    /// Answers `SETATTR`. The kernel never ignores that reply.
    pub fn answer_set_attributes(&self, reply: Reply, attributes: Attributes) {
        self.cache.files().resized(&attributes, false);
        self.cache.known().set_owner(&attributes);
        self.answer_attributes(reply, attributes);
    }

    /// Records the attributes for a reply to an echo, and returns them. An outdated size would cut off what a reader has
    /// seen meanwhile. The kernel must not cache the attributes, because they lack this mount's uncommitted changes.
    pub fn for_echo(
        &self,
        reply: &Reply,
        asked: Asked,
        attributes: Attributes,
        is_set: bool,
        size_max: u64,
    ) -> Attributes {
        let size = self.cache.files().latest_size(asked, &attributes).min(size_max);
        let attributes = Attributes { size, ..attributes };
        if is_set {
            self.cache.files().resized(&attributes, true);
            self.cache.known().set_owner(&attributes);
        }
        let recipient = Recipient { thread: reply.pid(), asked: reply.asked() };
        self.pass().attributes(&attributes, false, recipient, Carrier::Echo);
        attributes
    }

    /// Records attributes that are about to be sent. Returns their cache timeout.
    fn record_attributes(&self, pass: &Pass<'_>, reply: &Reply, attributes: &Attributes, carrier: Carrier) -> Duration {
        let may_cache = !self.access_times.awaits_cached_read(attributes);
        pass.attributes(attributes, may_cache, Recipient { thread: reply.pid(), asked: reply.asked() }, carrier)
    }

    /// Prepares the reply to a request that changes the attributes of these inodes, and does not return them. A request
    /// that fails may have changed them too.
    pub fn changing<const N: usize>(&self, reply: Reply, inodes: [InodeId; N]) -> Reply {
        let cache = self.cache.clone();
        let thread = reply.pid();
        reply.preceded_by(move || {
            for inode in inodes {
                cache.attributes().changed(inode, thread);
            }
        })
    }

    /// Calls `tell` to send attributes, once the kernel has no older pages for `read(2)`.
    pub fn after_pages(&self, asked: Asked, attributes: Attributes, tell: impl FnOnce(Attributes) + Send + 'static) {
        self.cache.files().after_pages(&*self.volume, asked, attributes, tell);
    }

    /// Subtracts entries that the kernel has forgotten, or that were not sent after all.
    pub fn forgotten(&self, inode: InodeId, count: u64) {
        self.cache.forgotten(inode, count, || self.handles.is_open(inode));
    }

    /// Caps the ctime in a lookup reply at the kernel's coarse clock. The kernel stamps later changes with that clock,
    /// which is up to a tick behind ours, so without the cap the ctime could go backwards.
    fn by_kernel_clock(&self, mut attributes: Attributes) -> Attributes {
        if self.cache.writes_back() && attributes.kind == FileKind::File {
            let now = clock_gettime(ClockId::RealtimeCoarse);
            attributes.ctime = attributes.ctime.min(Timestamp { seconds: now.tv_sec, nanos: now.tv_nsec as u32 });
        }
        attributes
    }
}
