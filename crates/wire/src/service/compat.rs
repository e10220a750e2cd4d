//! Answers in the form that the previous release can decode.

use crate::build::Build;
use crate::extensions::Extensions;
use crate::level::Level;
use crate::map::{ClusterMap, MapUpdate};
use crate::metadata::{Event, MetadataError, Response};

/// Converts a result to a form that `caller` can decode and act on. `None` if it needs no conversion.
pub fn result_for(caller: &Build, result: &Result<Response, MetadataError>) -> Option<Result<Response, MetadataError>> {
    match result {
        Ok(Response::Map(MapUpdate::Full(map))) => {
            Some(Ok(Response::Map(MapUpdate::Full(without_later_fields(caller, map)?.into()))))
        }
        Ok(renewed @ Response::Renewed { events, .. }) if events.iter().any(|(_, event)| !knows(caller, event)) => {
            let mut renewed = renewed.clone();
            if let Response::Renewed { events, .. } = &mut renewed {
                events.retain(|(_, event)| knows(caller, event));
            }
            Some(Ok(renewed))
        }
        _ => None,
    }
}

/// A map without the fields of level 6, if it has any and `caller` cannot decode them.
pub fn without_later_fields(caller: &Build, map: &ClusterMap) -> Option<ClusterMap> {
    let drops_extensions = map.extensions != Extensions::default() && !caller.speaks(Level::V6);
    drops_extensions.then(|| ClusterMap { extensions: Extensions::default(), ..map.clone() })
}

fn knows(caller: &Build, event: &Event) -> bool {
    match event {
        Event::TokenWanted(_) | Event::TurnWanted(_) => caller.speaks(Level::V6),
        Event::RecallVolume
        | Event::GrantVolume
        | Event::Ended { .. }
        | Event::RecordLocks
        | Event::Flush
        | Event::Pause
        | Event::Limited(_)
        | Event::Watched => true,
    }
}
