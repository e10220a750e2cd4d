//! The requests that the leader of a shard of volumes sees. Each operation appears once, whichever form it has on the
//! wire.
//!
//! [`holdfast_wire::metadata::Request`] documents the operations and their fields.

use holdfast_types::{ChunkKey, FileName, InodeId, InstanceGeneration, Sequence, SessionId, Term, VolumeId};
use holdfast_wire::footprint::Footprint;
use holdfast_wire::lease::Release;
use holdfast_wire::metadata::ClientRecord;
use holdfast_wire::namespace::{Mutation, Query};
use holdfast_wire::predecessor::Predecessor;
use holdfast_wire::resume::{Resume, UseReport};
use holdfast_wire::snapshot::NewGroup;
use holdfast_wire::volume::VolumeRecord;

/// A request to a shard of volumes.
#[derive(Debug)]
pub(crate) enum VolumesRequest {
    Session(SessionRequest),
    Inspect(InspectionRequest),
    /// A single snapshot is a group of one.
    CreateSnapshots(NewGroup),
    MeasureFamily {
        family: VolumeId,
        age_ms_max: u64,
    },
    AcceptZeros {
        volume: VolumeId,
        cleared: Vec<ChunkKey>,
        forked: Vec<ChunkKey>,
    },
    EndSession {
        session: SessionId,
    },
    RaiseGeneration {
        volume: VolumeId,
        instance: String,
        generation: InstanceGeneration,
    },
}

/// A request that a mount makes in its session.
#[derive(Debug)]
pub(crate) enum SessionRequest {
    Attach {
        volume: VolumeRecord,
        client: ClientRecord,
        read_only: bool,
    },
    /// A mount sends a `footprint` from feature level 4.
    Resume {
        resume: Box<Resume>,
        footprint: Option<Box<Footprint>>,
    },
    EndPredecessor(Predecessor),
    Renew {
        seen: u64,
        wait: bool,
        recalled: u64,
        unused: Vec<InodeId>,
    },
    Query(Query),
    Mutate(Mutation),
    ReportUses(UseReport),
    ReleaseVolume(Release),
    Detach,
}

/// A request that reads the tables for an administrator, outside any session.
#[derive(Debug)]
pub(crate) enum InspectionRequest {
    Inodes { inodes: Vec<(VolumeId, InodeId)> },
    Versions { inodes: Vec<(VolumeId, InodeId)> },
    Holders { volume: VolumeId, path: Vec<FileName> },
    Locks { volume: VolumeId, after: InodeId, limit: u32 },
    Generations { volume: VolumeId },
    Resumable,
    AwaitRevocation { name: String },
}

/// What accompanies a [`SessionRequest`]: the fields of its [`holdfast_wire::metadata::Envelope`].
#[derive(Debug)]
pub(crate) struct SessionHeader {
    pub(crate) session: SessionId,
    pub(crate) sequence: Sequence,
    pub(crate) answered_below: Sequence,
    pub(crate) term: Term,
    pub(crate) bypassed: Vec<InodeId>,
}
