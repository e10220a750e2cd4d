//! Why an operation on a disk has failed. A server decides by the [`FaultKind`] whether the fault can pass.

use std::error::Error;
use std::io;

/// A failure of a journal, a table or an extent file, in a form that a core can hold and copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct DiskFault {
    /// The text for the operator. No code reads it.
    pub reason: String,
    /// What failed.
    pub kind: FaultKind,
}

impl DiskFault {
    /// The fault that `error` has caused.
    pub fn caused_by(error: &(dyn Error + 'static), reason: String) -> Self {
        Self { reason, kind: FaultKind::of(error) }
    }

    /// A fault without a failed system call, such as a malformed row.
    pub fn other(reason: String) -> Self {
        Self { reason, kind: FaultKind::Other }
    }
}

/// What failed, with the operating system's error number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FaultKind {
    /// A system call other than a sync.
    Call(i32),
    /// The sync of a journal or an extent file, which recovery rewrites.
    FileSync(Option<i32>),
    /// The sync of a table, which does not rewrite what it recovers.
    TableSync(Option<i32>),
    /// A table refuses all work because of an earlier error.
    Poisoned,
    /// Anything else, such as corrupt data or a bug.
    #[default]
    Other,
}

impl FaultKind {
    /// The kind of the first [`DiskFault`] or failed system call among an error and its sources.
    pub fn of(error: &(dyn Error + 'static)) -> Self {
        let mut chain = std::iter::successors(Some(error), |error| (*error).source());
        let kind = chain.find_map(|error| match error.downcast_ref::<DiskFault>() {
            Some(fault) => Some(fault.kind),
            None => error.downcast_ref::<io::Error>()?.raw_os_error().map(Self::Call),
        });
        kind.unwrap_or(Self::Other)
    }

    /// The error number, if a system call failed.
    pub fn errno(self) -> Option<i32> {
        match self {
            Self::Call(errno) => Some(errno),
            Self::FileSync(errno) | Self::TableSync(errno) => errno,
            Self::Poisoned | Self::Other => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("outer")]
    struct Outer(#[source] Box<dyn Error + Send + Sync>);

    #[test]
    fn the_kind_comes_from_the_sources_and_never_from_the_text() {
        let call = Outer(Outer(io::Error::from_raw_os_error(28).into()).into());
        assert_eq!(FaultKind::of(&call), FaultKind::Call(28));
        let sync = DiskFault { reason: String::new(), kind: FaultKind::TableSync(Some(28)) };
        assert_eq!(FaultKind::of(&Outer(sync.into())), FaultKind::TableSync(Some(28)));
        assert_eq!(FaultKind::of(&io::Error::other("cannot sync (os error 28)")), FaultKind::Other);
    }
}
