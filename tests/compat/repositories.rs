//! The messages about the places of backups, and the terms of targets. Feature level 6.

use crate::Fixtures;
use holdfast_wire::repositories::{PlaceId, PlaceMemory, RepositoryUse, Secrecy, TargetState, Terms};
use holdfast_wire::scheduler::{ScheduleAnswer, ScheduleRequest, Target};

#[test]
fn places_and_terms_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.6.0-repositories");
    let target = Target { url: "/backups".into(), key_file: Some("/key".into()), ..Target::default() };
    let terms = Terms { secrecy: Secrecy::Key, allows_new: true, ..Terms::default() };
    let places = vec![PlaceId([7; 16])];
    let used = RepositoryUse {
        places: places.clone(),
        repository: "id".into(),
        is_encrypted: true,
        target: Some(("name".into(), target.clone())),
        extensions: Default::default(),
    };
    let requests = [
        ScheduleRequest::TargetStates,
        ScheduleRequest::DefineTarget { name: "name".into(), target: target.clone(), terms: terms.clone() },
        ScheduleRequest::Place(places),
        ScheduleRequest::UseRepository(used),
    ];
    fixtures.check("schedule.place-requests", &requests);
    let state = TargetState { target, repository: Some("id".into()), terms };
    let memory = PlaceMemory { repositories: vec!["id".into()], was_encrypted: true, ..PlaceMemory::default() };
    let answers = [ScheduleAnswer::TargetStates([("name".into(), state)].into()), ScheduleAnswer::Place(memory)];
    fixtures.check("schedule.place-answers", &answers);
    fixtures.check("schedule.secrecy", &[Secrecy::Inherited, Secrecy::Key, Secrecy::Plain]);
    fixtures.finish();
}
