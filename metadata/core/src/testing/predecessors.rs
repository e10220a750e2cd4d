//! Tests that a mount ends the session of a dead mount on its host at once, and no other.

use super::sessions::{begin_attach_as, renew};
use super::{World, envelope};
use crate::api::{Caller, ticks};
use holdfast_types::{SessionId, ShardId};
use holdfast_wire::credential::Scope;
use holdfast_wire::end_reason::{EndReason, Wanted};
use holdfast_wire::metadata::{ClientRecord, MetadataError, Request, Response};
use holdfast_wire::predecessor::{Evidence, Predecessor};
use std::time::Duration;

const VOLUMES: ShardId = ShardId::VOLUMES;

/// A cluster with one mount, which has the volume lease.
fn mounted() -> (World, SessionId) {
    let mut world = World::formed(3, 3);
    let (session, holds_volume) = world.attach();
    assert!(holds_volume);
    (world, session)
}

fn cut_power(world: &mut World) {
    (1..=3).for_each(|id| world.crash(id, id));
    (1..=3).for_each(|id| world.start(id));
    world.until("both shards have a leader", |world| {
        world.leader(VOLUMES).and(world.leader(ShardId::CLUSTER)).is_some()
    });
}

/// Whether a new mount that names this predecessor is attached within 2 s.
fn replaces(world: &mut World, predecessor: Predecessor) -> bool {
    let (session, attaching) = begin_attach_as(world, ClientRecord::default(), Duration::from_secs(60));
    assert_eq!(world.call(VOLUMES, session, Request::EndPredecessor(predecessor)), Ok(Response::Done));
    world.run(ticks(Duration::from_secs(2)));
    world.check();
    world.take(attaching).is_some_and(|answer| answer.result.is_ok())
}

#[test]
fn a_mount_that_has_exited_is_replaced_at_once() {
    let (mut world, session) = mounted();
    assert!(replaces(&mut world, Predecessor { session, pid: 0, evidence: Evidence::Exited }));
}

#[test]
fn a_mount_of_an_earlier_boot_is_replaced_at_once_and_may_resume() {
    let (mut world, session) = mounted();
    cut_power(&mut world);
    assert!(replaces(&mut world, Predecessor { session, pid: 0, evidence: Evidence::Inherited }));
    let reason = EndReason::Displaced(Wanted::Place);
    assert!(reason.is_silence() && reason.to_string().starts_with("silent"), "mounts of all releases resume");
    assert_eq!(renew(&mut world, session, 0), Err(MetadataError::SessionEnded { reason }));
}

#[test]
fn a_clone_does_not_end_an_original_that_this_leader_has_heard() {
    let (mut world, session) = mounted();
    cut_power(&mut world);
    renew(&mut world, session, 0).expect("renewed");
    assert!(!replaces(&mut world, Predecessor { session, pid: 0, evidence: Evidence::Inherited }));
    renew(&mut world, session, 0).expect("it goes on");
}

#[test]
fn a_record_ends_no_session_of_another_process_volume_or_credential() {
    let (mut world, session) = mounted();
    let predecessor = Predecessor { session, pid: 0, evidence: Evidence::Exited };
    assert!(!replaces(&mut world, Predecessor { pid: 7, ..predecessor }));

    super::credentials::new_volume(&mut world, Caller::Admin, "other");
    let main = world.map().session(session).expect("live").volume;
    let scope = Scope::Mount { volume: main, read_only: false, root_squash: false };
    let stranger = super::credentials::issue(&mut world, "stranger", scope);
    for (from, volume, nonce) in [(Caller::Client, "other", 1), (stranger, "main", 2)] {
        let open =
            Request::OpenSession { volume: volume.into(), client: ClientRecord::default(), read_only: false, nonce };
        let opened = world.call_as(from, envelope(ShardId::CLUSTER, SessionId::NONE, open)).result;
        let Ok(Response::SessionOpened { session: own, .. }) = opened else { panic!("{opened:?}") };
        let result = world.call_as(from, envelope(VOLUMES, own, Request::EndPredecessor(predecessor))).result;
        assert!(matches!(result, Ok(Response::Done) | Err(MetadataError::Invalid { .. })), "{result:?}");
    }
    world.run(10);
    renew(&mut world, session, 0).expect("it goes on");
}
