//! Errors from applying a command.

use holdfast_store::StoreError;
use holdfast_types::fault::{DiskFault, FaultKind};
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::namespace::NamespaceError;

/// Why a command did not succeed. Its partial changes are discarded.
#[derive(Debug)]
pub(crate) enum Fail {
    /// The request is refused. A mutation's namespace error is cached like any other reply.
    Refused(MetadataError),
    /// A refusal that is not cached: nothing happened, and a retry may succeed.
    Unkept(MetadataError),
    /// A temporary conflict blocks the command. The leader retries once it ends.
    Wait,
    /// A bug or a corrupt table: this server must halt.
    Broken(String),
    /// The table or the log cannot be read or written: this server must halt.
    Disk(DiskFault),
}

/// The result of applying a command.
pub(crate) type Applied<T> = Result<T, Fail>;

impl Fail {
    /// What failed on the disk, if anything did.
    pub(crate) fn fault_kind(&self) -> FaultKind {
        match self {
            Self::Disk(fault) => fault.kind,
            Self::Refused(_) | Self::Unkept(_) | Self::Wait | Self::Broken(_) => FaultKind::Other,
        }
    }
}

impl From<NamespaceError> for Fail {
    fn from(error: NamespaceError) -> Self {
        Self::Refused(MetadataError::Namespace(error))
    }
}

impl From<StoreError> for Fail {
    fn from(error: StoreError) -> Self {
        let source = std::error::Error::source(&error).map(|s| format!(": {s}")).unwrap_or_default();
        Self::Disk(DiskFault::caused_by(&error, format!("{error}{source}")))
    }
}

/// Checks an invariant of the replicated state. On violation, this server halts with the message.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err($crate::error::Fail::Broken(format!($($message)+)));
        }
    };
}
pub(crate) use ensure;
