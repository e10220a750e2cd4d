//! The settings of a mount.

use holdfast_types::limits::WRITEBACK_DELAY;
use holdfast_types::size::{KIB, MIB};
use holdfast_types::{InjectedBugs, ServerId};
use holdfast_wire::async_ops::ASYNC_OPS_MAX;
use holdfast_wire::browsing::Browse;
use holdfast_wire::metadata::ClientRecord;
use holdfast_wire::predecessor::Predecessor;
use std::time::Duration;

/// Settings of one mount.
#[derive(Clone, Debug)]
pub struct Config {
    /// Name of the volume.
    pub volume: String,
    /// The identity of the host.
    pub client: ClientRecord,
    /// Nothing will be changed.
    pub read_only: bool,
    /// Drawn at random for this mount, so that a repeated `OpenSession` finds the first one.
    pub nonce: u128,
    /// The dead mounts of this volume on this host. Their sessions are ended at the start.
    pub predecessors: Vec<Predecessor>,
    /// Makes this a browser, which opens that snapshot in place of `volume`. It never resumes: its owner opens another.
    pub browse: Option<Browse>,
    /// Metadata servers; at least one.
    pub servers: Vec<ServerId>,
    /// `None`: calls wait for the cluster for ever (`hard`). Otherwise they time out after this long (`soft`).
    pub soft: Option<Duration>,
    /// The size of the write buffer. Writers wait while it is full.
    pub write_buffer_bytes: u64,
    /// The size of the read cache.
    pub read_cache_bytes: u64,
    /// The most inodes, names and attributes in the cache.
    pub metadata_cache_entries: usize,
    /// The most bytes of flushes in flight at first. The limit grows on a path whose latency needs more.
    pub flush_bytes_in_flight: u64,
    /// The most flushes in flight. The default is many times the usual number of groups, so that envelopes fill.
    pub flush_requests_in_flight: usize,
    /// The most metadata mutations in flight.
    pub mutations_in_flight: usize,
    /// The most uncommitted asynchronous directory operations; further calls wait for the service. 0: all are
    /// synchronous (`dirsync`).
    pub async_ops_max: usize,
    /// How far a stream is read ahead, unless the latency of storage calls for more.
    pub read_ahead_bytes: u64,
    /// Bytes of one data request at the most; a stream is cut at multiples of it. A power of two, at most a chunk.
    pub request_bytes: u64,
    /// The fewest writes that must wait for the cluster before the mount asks for a turn beside a file's readers. The
    /// grant and the release cost about as much as two of them.
    pub writes_before_turn: u32,
    /// How long a written byte may wait before it is sent.
    pub writeback_delay: Duration,
    /// Closing a handle that may write waits as `fsync` does.
    pub flush_on_close: bool,
    /// Once the mount has been silent for its session's time to live, any other host's change fences it for good.
    pub strict_fence: bool,
    /// After the session's end, calls block until they are cancelled, for programs that take an error worse than a
    /// halt.
    pub block_when_over: bool,
    /// Keep a recovery journal ([`crate::Effect::Journal`]).
    pub keeps_journal: bool,
    /// The previous worker crashed soon after its start. This one reports a broken invariant and does not panic.
    pub follows_crash: bool,
    /// The kernel caches answers on a shared volume too, and the shell carries out [`crate::Effect::Expire`].
    pub expires_kernel_cache: bool,
    /// Listings come from the kernel, which asks for attributes in every first page, and in later pages only if the
    /// program has used them. The first page of a large directory may then be short, and a walk's pages may lack
    /// attributes.
    pub lists_adaptively: bool,
    /// Programs may map files, and the shell carries out [`crate::Notice::WriteBackMappings`].
    pub writes_back_mappings: bool,
    /// The shell also carries out [`crate::Notice::HandOver`], so files that are open for writing are used in turns.
    pub hands_over_files: bool,
    /// Writes come late from the kernel's write-back cache, so only [`crate::Call::SetWriteTime`] sets the mtime.
    pub kernel_write_back: bool,
    /// Reading a file sets its `atime` as mount(8) says for `relatime`. Else it never does (`noatime`).
    pub relatime: bool,
    /// Where the mount runs, as in [`holdfast_wire::map::KERNEL_LABEL`]. Reads prefer storage nodes that run there too.
    pub kernel: Option<String>,
    /// The host's wall clock at the monotonic time 0. File times follow it while it agrees with the leader's clock.
    pub host_epoch: Option<holdfast_types::Timestamp>,
    /// The mount's zone. Reads then prefer storage nodes with this `zone` label.
    pub zone: Option<String>,
    /// The shell has a [disk cache](crate::disk_cache).
    pub has_disk_cache: bool,
    /// Empty outside tests.
    pub bugs: InjectedBugs,
}

impl Config {
    /// The usual settings.
    pub fn new(volume: impl Into<String>, client: ClientRecord, servers: Vec<ServerId>, nonce: u128) -> Self {
        Self {
            volume: volume.into(),
            client,
            read_only: false,
            nonce,
            predecessors: Vec::new(),
            browse: None,
            servers,
            soft: None,
            write_buffer_bytes: 256 * MIB,
            read_cache_bytes: 64 * MIB,
            metadata_cache_entries: 400_000,
            flush_bytes_in_flight: 16 * MIB,
            flush_requests_in_flight: 4096,
            mutations_in_flight: 256,
            async_ops_max: ASYNC_OPS_MAX,
            read_ahead_bytes: 8 * MIB,
            request_bytes: 1024 * KIB,
            writes_before_turn: 4,
            writeback_delay: WRITEBACK_DELAY,
            flush_on_close: false,
            strict_fence: false,
            block_when_over: false,
            keeps_journal: false,
            follows_crash: false,
            expires_kernel_cache: false,
            lists_adaptively: false,
            writes_back_mappings: false,
            hands_over_files: false,
            kernel_write_back: false,
            relatime: true,
            kernel: None,
            host_epoch: None,
            zone: None,
            has_disk_cache: false,
            bugs: InjectedBugs::default(),
        }
    }
}
