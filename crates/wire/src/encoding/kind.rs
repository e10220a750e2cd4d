//! Which message a frame holds.

/// The type of a request or one-way message on the wire. Numbers are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u16)]
pub enum Kind {
    /// [`crate::metadata::Envelope`], answered by [`crate::metadata::Answer`]. Control transport.
    Metadata = 1,
    /// [`crate::chunk::ChunkRequest`], answered by [`crate::chunk::ChunkAnswer`], both with a payload. Data transport.
    Chunk = 2,
    /// [`crate::group::GroupMessage`] with payload, one way, ordered. Data transport, storage node to storage node.
    Group = 3,
    /// [`crate::peer::PeerMessage`], one way. Control transport, metadata server to metadata server.
    Peer = 4,
    /// [`crate::admin::AdminRequest`], answered by [`crate::admin::AdminAnswer`]: a server's own state.
    Admin = 5,
    /// [`crate::reach::Locate`], answered by [`crate::reach::Located`]. The RPC layer answers it.
    Locate = 6,
    /// A payload that the RPC layer sends back, to test a path.
    Probe = 7,
    /// [`crate::envelope::ChunkEnvelope`] with a payload, answered by [`crate::envelope::EnvelopeAnswer`]. Data
    /// transport, feature level 2. From level 3, one of reads is answered by [`crate::envelope::ReadAnswers`].
    ChunkEnvelope = 8,
}

impl Kind {
    /// The kind with this number, if this build knows it.
    pub const fn from_u16(number: u16) -> Option<Self> {
        match number {
            1 => Some(Self::Metadata),
            2 => Some(Self::Chunk),
            3 => Some(Self::Group),
            4 => Some(Self::Peer),
            5 => Some(Self::Admin),
            6 => Some(Self::Locate),
            7 => Some(Self::Probe),
            8 => Some(Self::ChunkEnvelope),
            _ => None,
        }
    }
}
