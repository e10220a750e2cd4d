//! The storage nodes of the test cluster.

use holdfast_types::{MapVersion, OpNumber, Sequence, VolumeId};
use holdfast_wire::chunk::{ByteRange, ChunkAnswer, ChunkOp};
use holdfast_wire::history::{TimelinePoint, Watermark};
use holdfast_wire::overwrites::LastChange;
use holdfast_wire::reach::PathTimes;
use std::collections::BTreeMap;

/// The answer of a node that holds no chunks, except that ended sessions have written files up to `end`, and have made
/// their last change with `sequence`.
pub(super) fn answer(op: &ChunkOp, end: u64, sequence: Sequence, allocated: &[ByteRange]) -> ChunkAnswer {
    match op {
        ChunkOp::Allocated { upto, .. } => ChunkAnswer::Allocated { ranges: allocated.to_vec(), through: *upto },
        ChunkOp::End { .. } => ChunkAnswer::End { end },
        ChunkOp::LastChange { .. } => ChunkAnswer::LastChange(LastChange { sequence, may_be_dropped: false }),
        ChunkOp::Survey { range } => ChunkAnswer::Surveyed { through: range.last, held: [].into(), has_garbage: false },
        _ => ChunkAnswer::Done { number: OpNumber::default() },
    }
}

/// A storage node that only sends heartbeats.
#[derive(Clone)]
pub(crate) struct Storage {
    pub(crate) alive: bool,
    pub(crate) incarnation: u64,
    /// The count of its last operation in every group; `None` for a node that sends no evidence.
    pub(crate) holds: Option<u64>,
    /// Its disk descends from its earlier incarnations.
    pub(crate) has_history: bool,
    /// It ignores newer maps.
    pub(crate) deaf: bool,
    pub(crate) acknowledged: MapVersion,
    /// It is deaf only because a write to this volume is stuck, and says so.
    pub(crate) stuck: Option<VolumeId>,
    /// The leader's last watermark, and the number of the heartbeat whose answer brings the next.
    pub(crate) watermark: Option<Watermark>,
    pub(crate) heartbeat: u64,
    /// The leader's last point.
    pub(crate) point: Option<TimelinePoint>,
    /// How far its journal has come in each incarnation.
    pub(crate) journal: BTreeMap<u64, u64>,
    pub(crate) leaving: bool,
    pub(crate) failed: bool,
    /// It could not open its disk, and does not report it.
    pub(crate) diskless: bool,
    /// It has a second disk, in the same state as the first.
    pub(crate) has_two_disks: bool,
    pub(crate) is_blank_and_plain: bool,
    pub(crate) labels: Vec<(String, String)>,
    pub(crate) free: u64,
    pub(crate) stored: u64,
    /// The latencies that it reports.
    pub(crate) read_us: u32,
    pub(crate) write_us: u32,
    pub(crate) round_trip_us: u32,
    pub(crate) path_times: PathTimes,
    pub(crate) oldest_operation_ms: u64,
}

impl Storage {
    pub(crate) fn new() -> Self {
        Self {
            alive: true,
            incarnation: 1,
            holds: Some(1),
            has_history: true,
            deaf: false,
            acknowledged: MapVersion(0),
            stuck: None,
            watermark: None,
            heartbeat: 0,
            point: None,
            journal: BTreeMap::new(),
            leaving: false,
            failed: false,
            diskless: false,
            has_two_disks: false,
            is_blank_and_plain: false,
            labels: Vec::new(),
            free: 1 << 39,
            stored: 0,
            read_us: 200,
            write_us: 2_000,
            round_trip_us: 900,
            path_times: PathTimes::default(),
            oldest_operation_ms: 0,
        }
    }
}
