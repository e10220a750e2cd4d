//! Compatibility with release 0.1.0, which speaks only protocol level 1. Needed while [`Build::THIS`] speaks that
//! level.

use crate::admin::ClusterStatus;
use crate::build::Build;
use crate::extensions::Extensions;
use crate::level::Level;
use crate::metadata::{MetadataError, Request, Response};
use crate::upgrade::ClusterStatusV2;
use std::collections::BTreeMap;

/// Converts a request to a form that `server` understands, if one exists. The level 1 form drops the extensions.
pub fn request_for(server: &Build, request: Request) -> Request {
    match request {
        Request::HeartbeatV2 { heartbeat, .. } if !server.speaks(Level::V2) => Request::Heartbeat(heartbeat),
        Request::GetMapV2 { have, wait } if !server.speaks(Level::V2) => Request::GetMap { have, wait },
        other => other,
    }
}

/// Converts an error to a form that `caller` can decode.
pub fn error_for(caller: &Build, error: MetadataError) -> MetadataError {
    match error {
        MetadataError::Denied { reason } if !caller.speaks(Level::V2) => MetadataError::Invalid { reason },
        other => other,
    }
}

/// The answer to a request that [`request_for`] has converted, in the form that the caller expects.
pub fn current_response(response: Response) -> Response {
    match response {
        Response::Heard { version, now } => {
            Response::HeardV2 { version, now, level: Level::V1, extensions: Extensions::default() }
        }
        other => other,
    }
}

/// The status from a leader of release 0.1.0, which knows no builds and no level but 1.
pub fn current_status(status: ClusterStatus) -> ClusterStatusV2 {
    ClusterStatusV2 {
        status,
        level: Level::V1,
        metadata_builds: BTreeMap::new(),
        storage_builds: BTreeMap::new(),
        extensions: Extensions::default(),
    }
}
