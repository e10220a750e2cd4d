//! Why a call fails. The table from these to errno is in `fuse-client/src/errno.rs`.

use holdfast_wire::end_reason::EndReason;
use holdfast_wire::namespace::NamespaceError;

/// Why a call fails.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The namespace refuses: a final answer.
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
    /// The caller gave up (EINTR). What was sent may take effect.
    #[error("interrupted")]
    Interrupted,
    /// A soft mount waited long enough (EIO or ETIMEDOUT). What was sent may take effect.
    #[error("the cluster did not answer in time")]
    TimedOut,
    /// The session is over: fenced, unmounted, or refused (EIO).
    #[error("session is over: {reason}")]
    SessionOver {
        /// Why.
        reason: String,
    },
    /// The storage nodes' disks are full (ENOSPC).
    #[error("no space left on the storage nodes")]
    NoSpace,
    /// Every copy that could be asked is damaged, or the bytes were gone at a metadata restore (EIO).
    #[error("stored data is damaged")]
    Damaged,
    /// The file was changed or removed under this handle (ESTALE).
    #[error("stale file")]
    Stale,
    /// No such handle (EBADF).
    #[error("no such open file")]
    BadHandle,
    /// The volume does not exist, or may not be mounted by this client.
    #[error("cannot mount: {reason}")]
    Refused {
        /// Why.
        reason: String,
    },
    /// A peer broke the protocol (EIO).
    #[error("protocol error: {detail}")]
    Protocol {
        /// What it did.
        detail: &'static str,
    },
    /// A storage node has refused a change whose sequence number is below the session's floor (EIO).
    #[error("protocol error: the write's sequence number is stale")]
    StaleWrite,
    /// A fault of this client: a panic, which its log tells of (EIO). What was sent may take effect.
    #[error("internal error in this client; see its log")]
    Internal,
    /// Acknowledged changes were dropped with the previous session (EIO).
    #[error("buffered changes were dropped when the previous session ended")]
    Dropped,
    /// The call was in flight when the previous session ended, and may have taken effect (EIO).
    #[error("the previous session ended during this call, which may have taken effect")]
    OutcomeUnknown,
}

/// Why a session ends. The step that finds out returns it to the core.
#[derive(Debug)]
pub(crate) enum End {
    /// The service did not open or attach the session.
    Refused(EndReason),
    Ended(EndReason),
}

impl End {
    /// An end on whose reason nothing depends.
    pub fn other(text: &str) -> Self {
        Self::Ended(EndReason::Other(text.into()))
    }

    /// A refusal that is not the service's.
    pub fn refused(text: &str) -> Self {
        Self::Refused(EndReason::Other(text.into()))
    }
}

impl ClientError {
    /// Whether the volume or the pool is full.
    pub fn is_out_of_space(&self) -> bool {
        matches!(self, Self::NoSpace | Self::Namespace(NamespaceError::Quota | NamespaceError::NoSpace))
    }

    /// Whether the same call may succeed later without an operator's help.
    pub fn may_retry(&self) -> bool {
        match self {
            Self::Interrupted | Self::TimedOut | Self::NoSpace => true,
            Self::Namespace(_)
            | Self::SessionOver { .. }
            | Self::Damaged
            | Self::Stale
            | Self::BadHandle
            | Self::Refused { .. }
            | Self::Protocol { .. }
            | Self::StaleWrite
            | Self::Dropped
            | Self::OutcomeUnknown
            | Self::Internal => false,
        }
    }
}
