//! The errors that Docker's users see.

use crate::options::OptionError;
use crate::requests::RequestsError;
use crate::volumes::{Cause, Failure};

/// Why a call of the engine fails; a user of Docker reads it.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// An option is wrong.
    #[error(transparent)]
    Option(#[from] OptionError),
    /// The request names no volume, or no request.
    #[error("the request has no {0}; the engine is expected to send one")]
    Missing(&'static str),
    /// There is no such volume.
    #[error("no volume {0:?}; `docker volume create --driver holdfast {0}` makes one")]
    NoVolume(String),
    /// The engine was told during an outage that it exists, and it does not.
    #[error(
        "no volume {0:?}: its name was first used while the cluster was out of reach, and nothing was created; remove it with \
         `docker volume rm {0}`, then create it again"
    )]
    NeverCreated(String),
    /// It exists and is another.
    #[error(
        "volume {name:?} exists with {option}={present}, not {wanted}; leave the option out to use it as it is, or choose another name"
    )]
    Differs {
        /// Which volume.
        name: String,
        /// Which option.
        option: &'static str,
        /// What it is.
        present: String,
        /// What was asked for.
        wanted: String,
    },
    /// Not as many copies as the cluster keeps.
    #[error(
        "option replicas: the cluster keeps {present} copies of everything, not {wanted}; leave it out, or say replicas={present}"
    )]
    Replicas {
        /// What the cluster has.
        present: u32,
        /// What was asked for.
        wanted: u32,
    },
    /// Containers of this host use it.
    #[error("volume {name:?} is in use by {count} containers of this host; remove them first")]
    InUseHere {
        /// Which volume.
        name: String,
        /// How many.
        count: usize,
    },
    /// It is mounted elsewhere.
    #[error(
        "volume {name:?} is in use: {by}; end that first, or by force with `holdfast admin fence --volume {name}` if that host is lost"
    )]
    InUse {
        /// Which volume.
        name: String,
        /// By whom.
        by: String,
    },
    /// What is counted cannot be kept.
    #[error(transparent)]
    Requests(#[from] RequestsError),
    /// The caller did not wait for the answer.
    #[error("volume {0:?}: the engine gave up before it was mounted")]
    GivenUp(String),
    /// Mount has waited for the cluster in vain.
    #[error(
        "the cluster is unavailable ({source}); check `holdfast admin status`. A container with a restart policy will be started when \
         the cluster is back {mark}"
    )]
    Outage {
        /// The last attempt's error.
        source: Box<Self>,
        /// Identifies the request in the container's recorded error.
        mark: String,
    },
    /// The cluster or this host cannot do it.
    #[error("{what}: {source}")]
    Failed {
        /// What was tried.
        what: String,
        /// Why not.
        source: Failure,
    },
}

impl CallError {
    pub(crate) fn cause(&self) -> Cause {
        if let Self::Failed { source, .. } = self { Cause::of(source) } else { Cause::Refused }
    }
}

/// The cause in front of which it is said what was tried.
pub(crate) fn failed(what: impl Into<String>) -> impl FnOnce(Failure) -> CallError {
    let what = what.into();
    move |source| CallError::Failed { what, source }
}
