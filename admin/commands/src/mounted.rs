//! Says where a volume is mounted when its mounts are in a command's way. The leader's refusal only counts them.

use crate::common::ask_status;
use crate::names;
use anyhow::{Error, Result, anyhow};
use holdfast_client::{Cluster, RequestError};
use holdfast_wire::metadata::MetadataError;

/// How many mounts a message names.
const SHOWN: usize = 5;

/// Names the mounts that prevent `action`, such as `delete volume "db"`. Returns any other error unchanged.
pub async fn explain(cluster: &Cluster, error: Error, action: &str) -> Error {
    let Some(RequestError::Refused(MetadataError::Busy { name, .. })) = error.downcast_ref() else { return error };
    let mut places = places(cluster, name).await.unwrap_or_default();
    if places.is_empty() {
        return error;
    }
    let more = if places.len() > SHOWN { format!(" and {} more", places.len() - SHOWN) } else { String::new() };
    places.truncate(SHOWN);
    anyhow!(
        "cannot {action}: it is mounted at {}{more}. Unmount it there. `holdfast admin fence SESSION` ends a mount \
         by force, which loses its unsynced writes",
        places.join(", ")
    )
}

async fn places(cluster: &Cluster, name: &str) -> Result<Vec<String>> {
    let volume = names::resolve(cluster, &mut names::of_volumes(cluster).await?, name).await?;
    let mounts = ask_status(cluster).await?.sessions.into_iter().filter(|session| session.volume == volume);
    Ok(mounts.map(|mount| format!("{}:{} (session {})", mount.host, mount.mount_point, mount.id.0)).collect())
}
