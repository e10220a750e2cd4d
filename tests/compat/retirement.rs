//! Recorded keys, retired authorities, and the revocations that storage nodes keep. Feature level 6.

use crate::Fixtures;
use holdfast_types::{LogIndex, MapVersion, NodeId, ServerId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::authority::{AuthorityRequest, Holder};
use holdfast_wire::credential::CredentialId;
use holdfast_wire::extensions::Extensions;
use holdfast_wire::hosts::{HostRequest, TokenMakers};
use holdfast_wire::map::MapUpdate;
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::retirement::{KeyId, KeyRecord, Retired, Retirement, Successor, Vouched};
use holdfast_wire::revocations::{DepartedHost, Revocations};

#[test]
fn retired_keys_and_revocations_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.6.0-retirement");
    let (holder, key) = (Holder::Storage(NodeId(2)), KeyId(3));
    for (name, record) in [
        ("request.hosts.key-certified", KeyRecord::Certified { holder, key, generation: 4 }),
        ("request.hosts.key-seen", KeyRecord::Seen { holder, key }),
        ("request.hosts.key-authority", KeyRecord::Authority(key)),
    ] {
        fixtures.check(name, &Request::Hosts(HostRequest::RecordKey(record)));
    }
    let departure = AuthorityRequest::Departure { host: 1, roster: LogIndex(5) };
    fixtures.check("admin.request-departure", &AdminRequest::Authority(departure));
    fixtures.check("roster.token-makers", &Extensions::default().with(&TokenMakers([(6, 1)].into())));
    let retirement = Retirement {
        departed: [1].into(),
        successor: Some(Successor { certificate: "next".into(), departed: [1, 2].into() }),
        retired: vec![Retired { certificate: vec![7], cross_certificate: Some(vec![8]) }],
        vouched: Vouched { keys: [(holder, key)].into(), unrecorded: [Holder::Client(9)].into() },
    };
    fixtures.check("roots.retirement", &retirement);
    let revocations = Box::new(Revocations {
        version: MapVersion(10),
        valid: [CredentialId(11)].into(),
        administrators: [(CredentialId(11), "operator".into())].into(),
        members: [(2, "digest".into())].into(),
        departed: [(
            1,
            DepartedHost { secret: "other".into(), storage_address: "a:1".into(), has_left: false, has_voted: true },
        )]
        .into(),
        nodes_gone: [NodeId(1)].into(),
        servers_gone: [ServerId(12)].into(),
        authorities: vec![key],
        extensions: Extensions::default(),
    });
    fixtures.check("admin.request-held-revocations", &AdminRequest::HeldRevocations);
    fixtures.check("admin.revocations", &AdminAnswer::Revocations(revocations.clone()));
    let map = Response::MapWithRevocations(MapUpdate::Unchanged, Box::default(), revocations);
    fixtures.check("response.map-with-revocations", &map);
    fixtures.finish();
}
