//! The only mapping from errors to gRPC codes.

use crate::metrics::Metrics;
use holdfast_volume::VolumeError;
use std::future::Future;
use tonic::{Code, Response, Status};

/// The code that the CSI specification prescribes for an error.
pub(crate) fn code(error: &VolumeError) -> Code {
    match error {
        VolumeError::NoVolume { .. } | VolumeError::NoSnapshot { .. } | VolumeError::NoNode { .. } => Code::NotFound,
        VolumeError::Different { .. }
        | VolumeError::SnapshotExists { .. }
        | VolumeError::AttachedOtherwise { .. }
        | VolumeError::Occupied { .. } => Code::AlreadyExists,
        VolumeError::Invalid { .. } => Code::InvalidArgument,
        VolumeError::OutOfRange { .. } => Code::OutOfRange,
        VolumeError::InUse { .. }
        | VolumeError::Foreign { .. }
        | VolumeError::Administrators { .. }
        | VolumeError::SnapshotKept { .. }
        | VolumeError::NotTaken { .. }
        | VolumeError::AttachedElsewhere { .. }
        | VolumeError::NotAttached { .. }
        | VolumeError::Unpublished { .. }
        | VolumeError::NotMounted { .. } => Code::FailedPrecondition,
        VolumeError::Denied { .. } => Code::PermissionDenied,
        VolumeError::TooMany { .. } => Code::ResourceExhausted,
        VolumeError::Pending { .. } => Code::Aborted,
        VolumeError::Unavailable { .. } => Code::Unavailable,
        VolumeError::Mount { .. } | VolumeError::Broken { .. } => Code::Internal,
    }
}

/// Whether an orchestrator retries or undoes a call after this status. If not, it may assume that nothing happened and
/// never call again, as Kubernetes does.
pub(crate) fn comes_back(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Aborted | Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded | Code::ResourceExhausted
    )
}

/// Converts an error to a status.
pub(crate) fn status(error: VolumeError) -> Status {
    Status::new(code(&error), error.to_string())
}

/// Like [`status`], but a missing mount is `NOT_FOUND`.
pub(crate) fn status_of_path(error: VolumeError) -> Status {
    match error {
        VolumeError::NotMounted { .. } => Status::not_found(error.to_string()),
        other => status(other),
    }
}

/// Runs a call to its end even if the caller gives up, then logs and counts its result.
pub(crate) async fn finish<T: Send + 'static>(
    metrics: &Metrics,
    call: &'static str,
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<Response<T>, Status> {
    let begun = std::time::Instant::now();
    let metrics = metrics.clone();
    let done = tokio::spawn(async move {
        let done = work.await;
        let took = begun.elapsed();
        metrics.done(call, took, done.is_err());
        let milliseconds = took.as_millis();
        match &done {
            Ok(_) => tracing::debug!(call, milliseconds, "done"),
            Err(status) => {
                tracing::warn!(call, milliseconds, code = ?status.code(), error = status.message(), "refused");
            }
        }
        done
    });
    done.await.unwrap_or_else(|error| Err(Status::internal(format!("{call}: {error}")))).map(Response::new)
}
