//! Compatibility with the releases that speak only protocol levels 1 to 5. Needed while [`Build::THIS`] speaks those
//! levels.

use crate::admin::ClusterStatus;
use crate::build::Build;
use crate::extensions::Extensions;
use crate::level::Level;
use crate::map::{ClusterMap, MapDelta, MapUpdate};
use crate::metadata::{Event, MetadataError, Request, Response};
use crate::upgrade::ClusterStatusV2;
use holdfast_types::{PoolId, SetId, ShardId};
use std::collections::BTreeMap;

/// The refusal of `fsck` of release 0.1.0 once groups were added. It would look for chunks in the wrong groups.
pub const OLD_FSCK: &str = "fsck of release 0.1.0 cannot check a pool that has gained groups; use the new binary";
/// The refusal of `fsck` of an earlier release once there are groups outside the default pool, which it cannot see.
pub const FSCK_WITHOUT_POOLS: &str =
    "this release of fsck checks only the chunks of the default pool; use the new binary";

/// The refusal of a released `fsck` or metadata backup once there are several shards. It would see only one of them.
pub const OLD_TOOL: &str = "this release does not know the cluster's further metadata shards; use the new binary";

/// Converts a request to a form that `server` understands, if one exists. The level 1 form drops the extensions.
pub fn request_for(server: &Build, request: Request) -> Request {
    match request {
        Request::HeartbeatV2 { heartbeat, .. } if !server.speaks(Level::V2) => Request::Heartbeat(heartbeat),
        Request::GetMapV2 { have, wait } if !server.speaks(Level::V2) => Request::GetMap { have, wait },
        other => other,
    }
}

/// Converts a result to a form that `caller` can decode and act on. `None` if it needs no conversion.
pub fn result_for(caller: &Build, result: &Result<Response, MetadataError>) -> Option<Result<Response, MetadataError>> {
    if let Ok(Response::Map(MapUpdate::Full(map))) = result
        && let Some(known) = without_later_fields(caller, map)
    {
        let known = Ok(Response::Map(MapUpdate::Full(known.into())));
        return result_for(caller, &known).or(Some(known));
    }
    let first = result.as_ref().ok().filter(|_| !caller.speaks(Level::V3)).and_then(with_one_shard);
    for_level(caller, first.as_ref().unwrap_or(result)).or(first)
}

/// A map without the fields of levels 4 and 6 that `caller` cannot decode, if it has any. Such a mount need not know the
/// unmarked groups, because the storage nodes make its requests wait.
pub fn without_later_fields(caller: &Build, map: &ClusterMap) -> Option<ClusterMap> {
    let drops_losses = (!map.unmarked.is_empty() || !map.breaks.is_empty()) && !caller.speaks(Level::V4);
    let drops_extensions = map.extensions != Extensions::default() && !caller.speaks(Level::V6);
    (drops_losses || drops_extensions).then(|| {
        let known = ClusterMap { extensions: Extensions::default(), ..map.clone() };
        if drops_losses { ClusterMap { unmarked: [].into(), breaks: Default::default(), ..known } } else { known }
    })
}

/// Converts a response for a release that knows only shard 1.
fn with_one_shard(response: &Response) -> Option<Result<Response, MetadataError>> {
    let update = match response {
        Response::SessionOpened { volume, .. } if volume.id.shard() != ShardId::VOLUMES => {
            let (name, shard) = (&volume.name, volume.id.shard().0);
            let reason =
                format!("{name:?} is in metadata shard {shard}, which this release cannot use; upgrade this host");
            return Some(Err(MetadataError::Invalid { reason }));
        }
        Response::Map(MapUpdate::Full(map)) => {
            let first = map.service_terms.of(ShardId::VOLUMES).into();
            let service_terms = map.service_terms.released().or((!map.holders.is_empty()).then_some(first))?;
            let (servers, holders) = (map.servers_of(ShardId::VOLUMES), BTreeMap::new());
            MapUpdate::Full(ClusterMap { service_terms, servers, holders, ..(**map).clone() }.into())
        }
        Response::Map(MapUpdate::Delta(delta)) => {
            let service_terms = delta.service_terms.released()?;
            MapUpdate::Delta(MapDelta { service_terms, ..(**delta).clone() }.into())
        }
        _ => return None,
    };
    Some(Ok(Response::Map(update)))
}

fn for_level(caller: &Build, result: &Result<Response, MetadataError>) -> Option<Result<Response, MetadataError>> {
    let invalid = |reason| Some(Err(MetadataError::Invalid { reason }));
    match result {
        Ok(renewed @ Response::Renewed { events, .. }) if events.iter().any(|(_, event)| !knows(caller, event)) => {
            let mut renewed = renewed.clone();
            if let Response::Renewed { events, .. } = &mut renewed {
                events.retain(|(_, event)| knows(caller, event));
            }
            Some(Ok(renewed))
        }
        _ if caller.speaks(Level::V3) => None,
        // It would look for the chunks in the default pool.
        Ok(Response::SessionOpened { volume, .. }) if volume.pool() != PoolId::DEFAULT => invalid(format!(
            "{:?} is outside the default pool, so release {} cannot mount it; upgrade this host",
            volume.name, caller.version
        )),
        Ok(Response::Map(update)) if caller.speaks(Level::V2) => Some(Ok(Response::Map(in_default_pool(update)?))),
        _ if caller.speaks(Level::V2) => None,
        Err(error @ (MetadataError::Denied { .. } | MetadataError::SnapshotExists { .. })) => {
            invalid(error.to_string())
        }
        // It would look for the chunks in the wrong groups.
        Ok(Response::SessionOpened { volume, .. }) if volume.origin.is_some() => invalid(format!(
            "{:?} is a clone or a snapshot, which release 0.1.0 cannot mount; upgrade this host",
            volume.name
        )),
        Ok(Response::SessionOpened { volume, .. }) if SetId::of(volume.id) != SetId::DEFAULT => invalid(format!(
            "{:?} has its own number of replicas, which release 0.1.0 cannot mount; upgrade this host",
            volume.name
        )),
        // It knows only the default set, whose groups are numbered from 0.
        Ok(Response::Map(MapUpdate::Full(map))) if map.added.is_some() => {
            Some(Ok(Response::Map(MapUpdate::Full(ClusterMap { added: None, ..(**map).clone() }.into()))))
        }
        Ok(Response::Map(MapUpdate::Delta(delta))) => {
            let mut delta = delta.clone();
            delta.views.retain(|(group, _)| group.set() == SetId::DEFAULT);
            delta.homes.retain(|(group, _)| group.set() == SetId::DEFAULT);
            Some(Ok(Response::Map(MapUpdate::Delta(delta))))
        }
        _ => None,
    }
}

/// An update without the groups of other pools, whose ids release 0.2.0 would misread. `None` if it has none.
fn in_default_pool(update: &MapUpdate) -> Option<MapUpdate> {
    let is_known = |set: SetId| set.pool() == PoolId::DEFAULT;
    match update {
        MapUpdate::Unchanged => None,
        MapUpdate::Full(map) => map.has_pools().then(|| {
            let mut map = ClusterMap::clone(map);
            if let Some(added) = &mut map.added {
                added.sets.retain(|set, _| is_known(*set));
            }
            MapUpdate::Full(map.into())
        }),
        MapUpdate::Delta(delta) => {
            let mut groups =
                delta.views.iter().map(|(group, _)| group).chain(delta.homes.iter().map(|(group, _)| group));
            groups.any(|group| !is_known(group.set())).then(|| {
                let mut delta = delta.clone();
                delta.views.retain(|(group, _)| is_known(group.set()));
                delta.homes.retain(|(group, _)| is_known(group.set()));
                MapUpdate::Delta(delta)
            })
        }
    }
}

fn knows(caller: &Build, event: &Event) -> bool {
    match event {
        // Without these the snapshot fails, and names this mount.
        Event::Flush | Event::Pause => caller.speaks(Level::V2),
        // Only the servers' rate caps hold this mount.
        Event::Limited(_) => caller.speaks(Level::V3),
        // The leader infers this mount's writes from its size commits.
        Event::Watched => caller.speaks(Level::V5),
        Event::TokenWanted(_) | Event::TurnWanted(_) => caller.speaks(Level::V6),
        Event::RecallVolume | Event::GrantVolume | Event::Ended { .. } | Event::RecordLocks => true,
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
