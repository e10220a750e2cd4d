//! The requests that mounts and the metadata service send, and how they have fared.

use bytes::Bytes;
use holdfast_types::checksum::piece_sums;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::prng::mix;
use holdfast_types::{
    ChunkIndex, ChunkKey, Generation, GroupId, InodeId, Instant, MapVersion, Sequence, SessionId, SnapshotNumber, Term,
    VolumeId,
};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Tracking};
use holdfast_wire::map::{ClusterMap, SessionGrant};
use std::collections::BTreeMap;
use std::time::Duration;

/// The purges that the metadata leader sends in one burst.
const PURGES: usize = 4096;

/// One session's requests.
pub(super) struct Load {
    volume: VolumeId,
    session: SessionId,
    /// The bytes of each write. Empty for purges.
    payload: Bytes,
    sums: Vec<u32>,
    in_flight_max: usize,
    /// The mean time between an answer and the next request.
    pause: Duration,
    sent: u64,
    /// The sequence and the time of each open request.
    open: BTreeMap<u64, (Sequence, Instant)>,
    /// A burst of purges is being sent.
    is_bursting: bool,
    latencies: Vec<Duration>,
    refused: usize,
}

impl Load {
    /// Writes one file from its start.
    pub(super) fn writes(volume: u64, bytes: usize, in_flight_max: usize, pause: Duration) -> Self {
        let payload = Bytes::from(vec![7; bytes]);
        Self {
            volume: VolumeId(volume),
            session: SessionId::NONE,
            sums: piece_sums(0, &payload),
            payload,
            in_flight_max,
            pause,
            sent: 0,
            open: BTreeMap::new(),
            is_bursting: false,
            latencies: Vec::new(),
            refused: 0,
        }
    }

    /// A database's synced appends.
    pub(super) fn appends(volume: u64) -> Self {
        Self::writes(volume, 4096, 1, Duration::from_millis(2))
    }

    /// A mount with the default settings that writes as fast as it can.
    pub(super) fn flood(volume: u64) -> Self {
        Self::writes(volume, 1 << 20, 16, Duration::ZERO)
    }

    /// The purges of an endless `rm -rf`. Each burst follows the answers to the last.
    pub(super) fn purges(volume: u64) -> Self {
        Self { session: SessionId::SERVICE, ..Self::writes(volume, 0, PURGES, Duration::ZERO) }
    }

    /// Opens its session.
    pub(super) fn mount(&mut self, map: &mut ClusterMap) {
        if self.session == SessionId::NONE {
            map.session_newest = map.session_newest.next();
            self.session = map.session_newest;
            map.sessions.insert(self.session, SessionGrant { volume: self.volume, read_only: false });
        }
    }

    /// The next request, if one is due. It gets `id`.
    pub(super) fn next(&mut self, id: u64, map: &ClusterMap, now: Instant) -> Option<(ChunkRequest, Bytes)> {
        let is_purge = self.payload.is_empty();
        self.is_bursting = (self.is_bursting || self.open.is_empty()) && self.open.len() < self.in_flight_max;
        if self.open.len() >= self.in_flight_max || (is_purge && !self.is_bursting) {
            return None;
        }
        let position = self.sent * self.payload.len() as u64;
        self.sent += 1;
        let volume = self.volume;
        let inode = InodeId(if is_purge { self.sent } else { self.session.0 });
        let generation = Generation(1);
        let index = ChunkIndex(position / CHUNK_BYTES);
        let op = if is_purge {
            ChunkOp::Delete { volume, inode, generation, from: index }
        } else {
            let chunk = ChunkKey { volume, inode, generation, index, born: SnapshotNumber(0) };
            ChunkOp::Write { chunk, offset: (position % CHUNK_BYTES) as u32, sums: self.sums.clone() }
        };
        let sequence = Sequence(self.sent);
        self.open.insert(id, (sequence, now));
        let group = GroupId::of(volume, inode, index, map.formed());
        let request = ChunkRequest {
            session: self.session,
            sequence,
            floor: self.open.first_key_value().map_or(sequence, |(_, (oldest, _))| *oldest),
            map_min: MapVersion(0),
            term: Term(0),
            snapshot: SnapshotNumber(0),
            group,
            epoch: map.view(group)?.epoch,
            tracking: Tracking::Untracked,
            ends: false,
            repeated: false,
            op,
        };
        Some((request, self.payload.clone()))
    }

    /// Records an answer. Returns when the next request may be due.
    pub(super) fn on_answer(&mut self, id: u64, answer: &ChunkAnswer, now: Instant) -> Instant {
        let (_, sent_at) = self.open.remove(&id).expect("an open request");
        if !matches!(answer, ChunkAnswer::Done { .. }) {
            self.refused += 1;
            return now + Duration::from_millis(20);
        }
        self.latencies.push(now.since(sent_at));
        now + self.pause * (50 + mix(id) % 100) as u32 / 100
    }

    pub(super) fn forget_results(&mut self) {
        self.latencies.clear();
        self.refused = 0;
    }

    /// The requests that have succeeded.
    pub(super) fn done(&self) -> usize {
        self.latencies.len()
    }

    pub(super) fn done_bytes(&self) -> usize {
        self.done() * self.payload.len()
    }

    pub(super) fn refused(&self) -> usize {
        self.refused
    }

    pub(super) fn p99(&self) -> Duration {
        let mut sorted = self.latencies.clone();
        sorted.sort_unstable();
        sorted.get(sorted.len() * 99 / 100).copied().unwrap_or(Duration::MAX)
    }
}
