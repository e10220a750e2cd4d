//! Samples of the messages about sets of groups.

use crate::{Fixtures, samples};
use holdfast_types::{GroupRange, SetId};
use holdfast_wire::map::{AddedGroups, ClusterMap, GroupSet};
use holdfast_wire::metadata::create_volume;
use holdfast_wire::peer::{PeerMessage, PoolSpace};
use holdfast_wire::pools::Placement;

pub fn check(fixtures: &mut Fixtures) {
    let create = create_volume(
        "v".into(),
        Default::default(),
        Default::default(),
        [("a".into(), "b".into())].into(),
        &Placement::of_replicas(Some(2)),
    );
    fixtures.check("envelope.create-replicated", &samples::envelope(create));
    let map = samples::map();
    let set = GroupSet { views: map.views.clone(), homes: map.homes.clone() };
    let added = Some(AddedGroups { formed: 1, sets: [(SetId(2), set)].into() });
    fixtures.check("map.with-added-groups", &(ClusterMap { added, ..map }, 7u8));
    let space = (GroupRange { set: SetId(2), groups: 4 }, PoolSpace { total: 7, free: 6, available: 5 });
    fixtures.check("peer.spaces", &PeerMessage::Spaces(vec![space]));
}
