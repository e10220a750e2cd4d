//! The session's identity and life cycle.
//!
//! ```text
//! Fresh ─▶ Opening (shard 0) ─▶ Attaching (shard 1) ─▶ Live ─unmount─▶ Leaving ─flushed─▶ Detaching ─▶ Over
//!             └──────────────────── refused, or ended by the service ───────────────────────────────────▲
//! ```

use super::clock::LeaderClock;
use super::renewal::NextRenewal;
use super::table::Leases;
use crate::call::Reply;
use crate::journal::SessionRecord;
use holdfast_types::{ChunkIndex, ChunkKey, GroupId, InodeId, MapVersion, SessionId};
use holdfast_wire::lease::Scope;
use holdfast_wire::namespace::Attributes;
use holdfast_wire::volume::VolumeRecord;

/// See the diagram above.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Fresh,
    Opening,
    Attaching,
    Live,
    Leaving,
    Detaching,
    Over {
        reason: String,
        /// An unmount has ended it, after everything was flushed.
        is_unmounted: bool,
    },
}

#[derive(Default)]
pub(crate) struct Session {
    pub clock: LeaderClock,
    pub renewal: NextRenewal,
    phase: Phase,
    id: Option<SessionId>,
    record: Option<SessionRecord>,
    root: Option<Attributes>,
}

impl Session {
    pub fn phase(&self) -> &Phase {
        &self.phase
    }

    pub fn is_live(&self) -> bool {
        self.phase == Phase::Live
    }

    pub fn is_leaving(&self) -> bool {
        matches!(self.phase, Phase::Leaving | Phase::Detaching)
    }

    pub fn is_attached(&self) -> bool {
        self.is_live() || self.is_leaving()
    }

    /// Whether another host, or an unmount, waits for everything to be committed.
    pub fn is_draining(&self, leases: &Leases) -> bool {
        leases.is_ending(Scope::Volume) || self.is_leaving()
    }

    /// [`SessionId::NONE`] until the session is opened.
    pub fn id(&self) -> SessionId {
        self.id.unwrap_or(SessionId::NONE)
    }

    /// # Panics
    /// Before the session is opened.
    pub fn record(&self) -> &SessionRecord {
        self.record.as_ref().expect("files exist only in an open session")
    }

    pub fn volume(&self) -> &VolumeRecord {
        &self.record().volume
    }

    /// Whether the volume had a size limit when the session was opened.
    pub fn was_limited(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.volume.bytes_max.is_some())
    }

    pub fn group(&self, inode: InodeId, index: ChunkIndex) -> GroupId {
        GroupId::of(self.volume().family(), inode, index, self.volume().groups)
    }

    pub fn chunk(&self, file: &Attributes, index: ChunkIndex) -> ChunkKey {
        let volume = self.volume();
        ChunkKey {
            volume: volume.family(),
            inode: file.inode,
            generation: file.generation,
            index,
            born: volume.snapshot,
        }
    }

    /// The reply to `Call::Mount`.
    pub fn mounted(&self) -> Reply {
        let root = self.root.clone().expect("known before the session is live");
        Reply::Mounted { volume: self.volume().clone(), session: self.id(), root }
    }

    pub fn open(&mut self) {
        self.phase = Phase::Opening;
    }

    pub fn on_opened(&mut self, record: SessionRecord) {
        self.phase = Phase::Attaching;
        self.id = Some(record.id);
        self.record = Some(record);
    }

    /// Makes storage nodes with an older map refuse the session's requests.
    pub fn require_map(&mut self, version: MapVersion) {
        if let Some(record) = &mut self.record {
            record.map_min = record.map_min.max(version);
        }
    }

    pub fn on_attached(&mut self, root: Attributes) {
        self.phase = Phase::Live;
        self.root = Some(root);
    }

    pub fn unmount(&mut self) {
        if self.is_live() {
            self.phase = Phase::Leaving;
        }
    }

    pub fn detach(&mut self) {
        self.phase = Phase::Detaching;
    }

    pub fn end(&mut self, id: SessionId, reason: String, is_unmounted: bool) {
        self.phase = Phase::Over { reason, is_unmounted };
        self.id = Some(id);
    }
}
