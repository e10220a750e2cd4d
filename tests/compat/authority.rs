//! One sample of each message about certificates. They belong to protocol level 2.

use crate::Fixtures;
use holdfast_types::{NodeId, ServerId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::authority::{
    Application, AuthorityAnswer as Answer, AuthorityRequest as Request, Bulletin, Certified, Change, Custody, Holder,
    Invitation, Phase, Report, Secret, Sighting, Signing, Trust, Validity,
};

pub fn check(fixtures: &mut Fixtures) {
    let (current, next, key) = ("old".into(), Some("new".into()), Secret("key".into()));
    let trust = Trust { generation: 1, phase: Phase::Issuing, version: 2, lifetime: 90, current, next };
    let signing = Signing { trust: trust.clone(), key: key.clone(), next_key: Some(Secret("next".into())) };
    let (custody, bulletin) = (Box::new(Custody { signing: Some(signing), age_ms: 7000 }), Bulletin { trust, age: 7 });
    let validity = Some(Validity { issued: 3, lifetime: 90, wall: 1_800_000_000 });
    let report = Report { generation: 1, by_next: false, saved: true, validity };
    let application = || Application { public_key: vec![4, 5], wall: 1_800_000_000 };
    let invitation = Invitation { holder: Holder::Storage(NodeId(4)), config: "id = 4".into() };
    let certified = Certified { certificate: "own".into(), roots: "old".into() };
    let change = |change| Request::Change { version: 2, change };
    for (name, request) in [
        ("poll", Request::Poll(report)),
        ("renew", Request::Renew(application())),
        ("issue", Request::Issue { holder: Holder::Client(9), application: application() }),
        ("exchange", Request::Exchange(custody.clone(), report)),
        ("survey", Request::Survey),
        ("import", Request::Import(key.clone())),
        ("lifetime", change(Change::Lifetime(60))),
        ("announce", change(Change::Announce { certificate: "new".into(), key })),
        ("advance", change(Change::Advance)),
        ("invite", Request::Invite { invitation: invitation.clone(), lifetime: 900, application: application() }),
        ("join", Request::Join(application())),
    ] {
        fixtures.check(&format!("authority.{name}"), &AdminRequest::Authority(request));
    }
    let sighting = |holder| Sighting { holder, remote: Some("a:1".into()), report: Some(report) };
    let sightings = vec![sighting(Holder::Metadata(ServerId(1))), sighting(Holder::Admin(1))];
    for (name, answer) in [
        ("done", Answer::Done),
        ("refused", Answer::Refused("why".into())),
        ("unavailable", Answer::Unavailable),
        ("no-key", Answer::NoKey),
        ("bulletin", Answer::Bulletin(bulletin.clone())),
        ("certified", Answer::Certified(certified.clone())),
        ("custody", Answer::Custody(custody)),
        ("survey", Answer::Survey { bulletin: Some(bulletin), sightings }),
        ("joined", Answer::Joined(invitation, certified)),
    ] {
        fixtures.check(&format!("authority-answer.{name}"), &AdminAnswer::Authority(answer));
    }
}
