//! The client state machine: routes each input, timer and question to the module that owns it.

use crate::call::{CallId, Reopened};
use crate::config::Config;
use crate::effect::{Effect, Input, Ticket};
use crate::error::{ClientError, End};
use crate::feed::WriteReports;
use crate::journal::LostFile;
use crate::lease::{Phase, TurnStage};
use crate::ops::caching::kernel::{self, PageLease, Privileges};
use crate::ops::caching::revalidate;
use crate::ops::leases::{lease, turns};
use crate::ops::ordering::sync;
use crate::ops::reading::atime;
use crate::ops::recovery::{end, recover};
use crate::ops::sessions::{pause, session};
use crate::ops::state::mount::Mount;
use crate::ops::{answer, chunks, dispatch, settle, waiter};
use crate::recovery_journal::JournalRecords;
use crate::sink::{Service, Timer};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{FileName, GroupId, InodeId, Instant, NodeId, SessionId};
use holdfast_wire::codec::CodecError;
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::level::{Feature, Level};
use holdfast_wire::namespace::Attributes;
use std::collections::BTreeSet;
use std::time::Duration;

/// A client of one volume.
pub struct ClientCore {
    mount: Mount,
}

impl ClientCore {
    /// A client that has sent nothing yet. Its first `step` opens the session.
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
        Self { mount: Mount::new(config, now, seed) }
    }

    /// A client that takes over from a previous worker, given its recovery journal and the handles that are still open.
    /// The shell repeats the calls that were in flight, as [`Input::Request`] with their old numbers, and then passes
    /// [`Input::AllCalled`]. Nothing is answered until then.
    ///
    /// # Errors
    /// When this release cannot read the records.
    ///
    /// # Panics
    /// As [`ClientCore::new`].
    pub fn successor(
        config: Config,
        journaled: JournalRecords,
        handles: Vec<Reopened>,
        now: Instant,
        seed: u64,
    ) -> Result<Self, CodecError> {
        let mut core = Self::new(Config { keeps_journal: true, ..config }, now, seed);
        let Mount { cx, writes, sharing, .. } = &mut core.mount;
        recover::load(cx, writes, sharing, journaled, handles)?;
        Ok(core)
    }

    /// Takes one input and appends the effects it calls for, in the order they must start. `now` never goes back.
    pub fn step(&mut self, now: Instant, input: Input, effects: &mut Vec<Effect>) {
        self.mount.cx.sink.begin_step(now);
        if *self.mount.cx.session.phase() == Phase::Fresh {
            session::open(&mut self.mount.cx);
        }
        if let Err(end) = self.on_input(input) {
            end::session(&mut self.mount, end);
        }
        dispatch::drain(&mut self.mount);
        while let Some(timer) = self.mount.cx.sink.pop_due_timer() {
            self.on_timer(timer);
        }
        settle::run(&mut self.mount);
        self.mount.cx.sink.end_step(effects);
    }

    fn on_input(&mut self, input: Input) -> Result<(), End> {
        let mount = &mut self.mount;
        match input {
            Input::Call { id, call } => dispatch::accept(mount, id, 0, call),
            Input::Request { request, id, call } => dispatch::accept(mount, id, request, call),
            Input::AllCalled => {
                mount.cx.sink.calls.all_replayed(&mut mount.cx.sink.journal);
                mount.cx.recovery.on_all_called();
            }
            Input::Cancel { id } => {
                let Mount { cx, sharing, .. } = mount;
                dispatch::give_up(&mut cx.sink, &mut cx.metadata, &mut sharing.locks, id, ClientError::Interrupted);
            }
            Input::MetadataAnswer { ticket, result } => answer::metadata(mount, ticket, result)?,
            Input::ChunkAnswer { ticket, result } => {
                answer::storage(&mut mount.cx, &mut mount.data, &mut mount.writes, ticket, result)?;
            }
            Input::Invalidated { event } => mount.cx.leases.on_invalidated(event),
            Input::WrittenBack { event } => {
                pause::flush(&mut mount.data.files, &mut mount.data.buffer.snapshot_flush, event)
            }
            Input::Raised { event } => mount.growth.on_raised(event),
            Input::AwaitChanges { after, interest, needs } => {
                mount.sharing.feed.subscription.want(crate::feed::Wish { after, interest, needs });
            }
            Input::Stopping => mount.throttle.on_stopping(),
            Input::FlushOnClose => {
                mount.cx.config.flush_on_close = true;
                mount.cx.config.async_ops_max = 0;
            }
            Input::Tick => {}
        }
        Ok(())
    }

    fn on_timer(&mut self, timer: Timer) {
        let Mount { cx, data, writes, sharing, growth, throttle, .. } = &mut self.mount;
        match timer {
            Timer::RetryMetadata(number) => cx.metadata.send(&mut cx.sink, number),
            Timer::RetryStorage(number) => data.storage.on_retry_timer(cx.sink.now(), number),
            Timer::Probe(service @ Service::Shard(_)) => cx.metadata.probe(&mut cx.sink, service),
            Timer::Probe(service @ Service::Group(..)) => data.storage.probe(&mut cx.sink, service),
            Timer::Overdue => {
                // The late node may have shared its host with a leader.
                if data.storage.on_overdue_timer(&mut cx.sink, cx.session.record(), cx.metadata.cluster.map()) {
                    cx.metadata.check_leaders(&mut cx.sink);
                }
            }
            Timer::CheckLeader(shard) => cx.metadata.on_check_timer(&mut cx.sink, shard),
            Timer::Call(id) => dispatch::on_timeout(&cx.config, &mut cx.sink, &mut cx.metadata, &mut sharing.locks, id),
            Timer::File(inode) => {
                if let Some(file) = data.files.touch(inode) {
                    file.on_timer();
                }
            }
            Timer::Renew => session::renew(cx, &mut writes.space),
            Timer::PollRecalls => session::poll_recalls(cx),
            Timer::AccessTimes => {
                data.atimes.on_timer();
                atime::send(&mut cx.requester(), &mut data.atimes);
            }
            Timer::RecoveryRenew => recover::renew(cx, &writes.staging),
            Timer::ReportPause => writes.pause.repeat_report(),
            Timer::AwaitGrowth => growth.on_timer(),
            Timer::AwaitChanges => sharing.feed.subscription.ask_again(),
            Timer::ReportWrites => sharing.feed.reports.iter_mut().for_each(WriteReports::on_timer),
            Timer::Revalidate => revalidate::drop_overdue(cx),
            Timer::Space => writes.space.request_query(),
            Timer::Leases => lease::release_idle(cx, data, sharing),
            Timer::Turn(inode) => turns::release_if_due(cx, data, inode),
            Timer::Throttle => crate::ops::sessions::throttle::on_timer(&mut cx.sink, throttle),
            // The end of the step sends it.
            Timer::Batch => {}
        }
        chunks::send_due(&mut cx.requester(), data);
    }

    // ---- the session ----

    /// The session, once it is opened.
    pub fn session(&self) -> Option<SessionId> {
        Some(self.mount.cx.session.id()).filter(|id| *id != SessionId::NONE)
    }

    /// Whether the session is attached to its volume, as far as the mount knows.
    pub fn is_attached(&self) -> bool {
        self.mount.cx.session.is_live()
    }

    /// The cluster's feature level, once a map has arrived.
    pub fn level(&self) -> Option<Level> {
        let cluster = &self.mount.cx.metadata.cluster;
        cluster.has_map().then(|| cluster.level())
    }

    /// Whether the session is over for good.
    pub fn is_over(&self) -> bool {
        matches!(self.mount.cx.session.phase(), Phase::Over { .. })
    }

    /// Whether the cluster is known to have a feature's level.
    pub fn has_feature(&self, feature: Feature) -> bool {
        self.mount.cx.metadata.cluster.has(feature)
    }

    /// The newest cluster map that the mount has. It is empty at first.
    pub fn map(&self) -> &holdfast_wire::map::ClusterMap {
        self.mount.cx.metadata.cluster.map()
    }

    /// Whether the session keeps all other sessions off its volume.
    pub fn is_exclusive(&self) -> bool {
        self.mount.cx.config.client.exclusive
    }

    /// The writes that would be lost if the session ended now.
    pub fn unflushed(&mut self) -> Vec<LostFile> {
        match &self.mount.cx.resume {
            Some(attempt) => attempt.lost().to_vec(),
            // It restores the files last, and storage may keep it from getting that far.
            None if self.mount.cx.recovery.is_active() => self.mount.cx.recovery.unflushed(),
            None => sync::lost_files(&self.mount.cx.names, &mut self.mount.data.files, false),
        }
    }

    /// Evicts the cached file data that has not been used since the last call.
    pub fn trim_read_cache(&mut self) {
        self.mount.data.files.uncache_unused();
    }

    /// Evicts all cached file data.
    pub fn clear_read_cache(&mut self) {
        self.mount.data.files.uncache_all();
    }

    // ---- the kernel cache ----

    /// The kernel has put `length` bytes of a file at `offset` into its page cache. The mount may drop its own copy.
    pub fn on_paged(&mut self, inode: InodeId, offset: u64, length: u64) {
        self.mount.data.files.on_paged(inode, offset, offset.saturating_add(length));
    }

    /// Under the volume lease: how long the kernel may cache the answers given now. Otherwise zero.
    pub fn cache_ttl(&self, now: Instant) -> Duration {
        let leases = &self.mount.cx.leases;
        if leases.has(Scope::Volume, Rights::CACHE_ALL) { leases.session_left(now) } else { Duration::ZERO }
    }

    /// On a shared volume: how long the kernel may cache these attributes. The shell must pass them on before it
    /// carries out any later [`Effect::Expire`].
    pub fn leased_for(&self, now: Instant, attributes: &Attributes) -> Duration {
        let Mount { cx, data, .. } = &self.mount;
        kernel::attribute_timeout(&cx.config, &cx.leases, &cx.names, &cx.changes, data, now, attributes)
    }

    /// On a shared volume: the inode that a name refers to, or its absence, and how long the kernel may cache that.
    /// [`Effect::Expire`] follows before another host can change the name.
    pub fn leased_name(
        &mut self,
        now: Instant,
        parent: InodeId,
        name: &FileName,
    ) -> Option<(Option<InodeId>, Duration)> {
        let Mount { cx, .. } = &mut self.mount;
        // Each hand-over would have to expire the turn's names, under a lock that the next create holds.
        if cx.turns.stage(parent) != TurnStage::Outside {
            return None;
        }
        kernel::name(&cx.config, &cx.leases, &mut cx.names, &cx.changes, now, parent, name)
    }

    /// Why the kernel may keep the pages of a file that it fills now.
    pub fn page_lease(&self, now: Instant, inode: InodeId) -> PageLease {
        let Mount { cx, data, sharing, .. } = &self.mount;
        if revalidate::is_suspended(cx, &data.files, now, inode) {
            return PageLease::Suspended;
        }
        kernel::page_lease(&cx.leases, &cx.names, &cx.changes, &data.files, &sharing.mappings, now, inode)
    }

    /// Whether another host guards some of these pages, so that the kernel must not get what a read has just returned.
    pub fn is_guarded(&self, inode: InodeId, pages: holdfast_wire::chunk::ByteRange) -> bool {
        self.mount.data.files.get(inode).is_some_and(|file| file.is_guarded(pages))
    }

    /// The privileges of a file in use, without a message.
    pub fn privileges(&mut self, inode: InodeId) -> Option<Privileges> {
        let Mount { cx, data, .. } = &mut self.mount;
        kernel::privileges(&cx.leases, &mut cx.names, cx.sink.now(), &data.files, inode)
    }

    /// The length of a file in use whose writes the mount may buffer, unless its lease is being recalled.
    pub fn buffered_length(&self, inode: InodeId) -> Option<u64> {
        kernel::buffered_length(&self.mount.cx.leases, &self.mount.data.files, &self.mount.sharing.mappings, inode)
    }

    /// Whether the next read of a file with these attributes moves its access time past its last change.
    pub fn awaits_read(&self, now: Instant, attributes: &Attributes) -> bool {
        atime::awaits_read(&self.mount.cx, &self.mount.data.atimes, now, attributes)
    }

    // ---- why calls wait ----

    /// The call that a message in flight is sent for, which may have ended, or else the newest call that waits for it.
    pub fn waiter(&self, ticket: Ticket) -> Option<CallId> {
        waiter::of(&self.mount, ticket)
    }

    /// Whether a call was answered as the newest asynchronous directory operation, which a batch has yet to commit.
    pub fn is_uncommitted(&self, id: CallId) -> bool {
        self.mount.cx.log.has_call(id)
    }

    /// Whether a call waits until another program releases a lock or closes a file.
    pub fn awaits_program(&self, id: CallId) -> bool {
        self.mount.sharing.locks.is_waiting(id.into()) || self.mount.cx.sink.calls.open_wait(id).is_some()
    }

    /// Whether a write call to a file may be waiting for another host: its buffer may map a file whose read waits for a turn.
    pub fn may_await_other_turn(&self, inode: InodeId) -> bool {
        self.mount.cx.sink.calls.has_read_awaiting_turn_beside(inode)
    }

    /// The storage nodes that are down, if a group cannot serve without them.
    pub fn missing_nodes(&self, group: GroupId) -> BTreeSet<NodeId> {
        self.mount.cx.metadata.cluster.missing_nodes(group)
    }

    // ---- for metrics and the simulator's checkers ----

    /// The calls answered from the caches on a shared volume: those about names and attributes, and reads.
    pub fn served_under_leases(&self) -> (u64, u64) {
        (self.mount.cx.sink.hits.names, self.mount.cx.sink.hits.reads)
    }

    /// The memory taken by writes that are not known to be durable, in bytes.
    pub fn buffered_bytes(&self) -> u64 {
        self.mount.data.buffer.bytes()
    }

    /// The number of the newest asynchronous directory operation (0: none), and how many are uncommitted.
    pub fn async_ops(&self) -> (u64, usize) {
        (self.mount.cx.log.newest(), self.mount.cx.log.len())
    }

    /// Whether the cluster has everything that the mount has acknowledged.
    pub fn is_flushed(&self) -> bool {
        self.mount.cx.log.is_empty() && self.buffered_bytes() == 0
    }

    /// Whether an uncommitted asynchronous directory operation changes an inode.
    pub fn has_async_op(&self, inode: InodeId) -> bool {
        self.mount.cx.log.changes(inode)
    }

    /// The number of files that are longer than the service knows.
    pub fn longer_files(&self) -> usize {
        self.mount.data.files.iter().filter(|file| file.has_grown()).count()
    }

    /// Whether the mount would serve an inode's attributes from its cache at this time.
    pub fn keeps(&self, now: Instant, inode: InodeId) -> bool {
        kernel::serves(&self.mount.cx.leases, &self.mount.cx.names, &self.mount.cx.changes, now, inode)
    }

    /// The inodes of a shared volume whose writes the mount would buffer at this time.
    pub fn buffering_inodes(&self, now: Instant) -> impl Iterator<Item = InodeId> + '_ {
        let leases = &self.mount.cx.leases;
        let is_live = !leases.session_left(now).is_zero();
        let inodes = leases.inodes().map(|(inode, _)| inode);
        // A close in flight may have ended a delegation.
        let is_closing = |inode| self.mount.data.files.get(inode).is_some_and(|file| file.open.is_closing());
        inodes.filter(move |inode| is_live && leases.own(*inode, Rights::BUFFER_DATA).is_some() && !is_closing(*inode))
    }

    pub(crate) fn state(&self) -> &Mount {
        &self.mount
    }

    #[cfg(test)]
    pub(crate) fn mount(&mut self) -> &mut Mount {
        &mut self.mount
    }
}
