//! The errors that Docker's users see.

use crate::options::OptionError;
use crate::requests::RequestsError;
use crate::volumes::{Cause, Failure};

/// Why a call from the engine failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// An option is invalid.
    #[error(transparent)]
    Option(#[from] OptionError),
    /// The request lacks the volume's name or the request id.
    #[error("the request has no {0}; the engine is expected to send one")]
    Missing(&'static str),
    /// There is no such volume.
    #[error("no volume {0:?}; `docker volume create --driver holdfast {0}` creates it")]
    NoVolume(String),
    /// The plugin claimed the name during an outage, and the cluster does not have it.
    #[error(
        "no volume {0:?}: its name was first used while the cluster was out of reach, and nothing was created; remove it with \
         `docker volume rm {0}`, then create it again"
    )]
    NeverCreated(String),
    /// The volume exists with other options.
    #[error(
        "volume {name:?} exists with {option}={present}, not {wanted}; leave the option out to use it as it is, or choose another name"
    )]
    Differs {
        /// The volume's name.
        name: String,
        /// The option that differs.
        option: &'static str,
        /// Its present value.
        present: String,
        /// The requested value.
        wanted: String,
    },
    /// Containers of this host use the volume.
    #[error("volume {name:?} is in use by {count} containers of this host; remove them first")]
    InUseHere {
        /// The volume's name.
        name: String,
        /// The number of containers.
        count: usize,
    },
    /// The volume is mounted elsewhere.
    #[error(
        "volume {name:?} is in use: {by}; unmount it there, or run `holdfast admin fence --volume {name}` if that host is lost"
    )]
    InUse {
        /// The volume's name.
        name: String,
        /// The hosts and mount points.
        by: String,
    },
    /// The open requests cannot be saved.
    #[error(transparent)]
    Requests(#[from] RequestsError),
    /// The container would get an empty directory in place of the volume.
    #[error("the engine cannot see the plugin's mounts; the plugin restarts within seconds, so try again")]
    Hidden,
    /// The caller did not wait for the answer.
    #[error("volume {0:?}: the engine gave up before it was mounted")]
    GivenUp(String),
    /// Mount timed out waiting for the cluster.
    #[error(
        "the cluster is unavailable ({source}); check `holdfast status`. A container with a restart policy will be started when \
         the cluster is back {mark}"
    )]
    Outage {
        /// The last attempt's error.
        source: Box<Self>,
        /// Identifies the request in the container's recorded error.
        mark: String,
    },
    /// The cluster or this host failed.
    #[error("{what}: {source}")]
    Failed {
        /// The operation.
        what: String,
        /// The cause.
        source: Failure,
    },
}

impl CallError {
    pub(crate) fn cause(&self) -> Cause {
        if let Self::Failed { source, .. } = self { Cause::of(source) } else { Cause::Refused }
    }
}

/// For `map_err`: adds the failed operation to its cause.
pub(crate) fn failed(what: impl Into<String>) -> impl FnOnce(Failure) -> CallError {
    let what = what.into();
    move |source| CallError::Failed { what, source }
}
