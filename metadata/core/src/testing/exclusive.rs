//! Tests of exclusive sessions, which never share a volume with another session.

use super::World;
use super::sessions::{attach_request, begin_attach_as, renew, two_sessions};
use crate::api::ticks;
use crate::command::VolumesCommand;
use holdfast_types::limits::SESSION_TTL;
use holdfast_types::{InstanceGeneration, SessionId, ShardId};
use holdfast_wire::metadata::{ClientRecord, MetadataError, Request, Response};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);

fn client(exclusive: bool) -> ClientRecord {
    ClientRecord { host: "a".into(), mount_point: "/mnt".into(), exclusive, ..ClientRecord::default() }
}

/// The reply to a new session while the given sessions renew. They are not notified.
fn attach(world: &mut World, client: ClientRecord, living: &[SessionId]) -> Result<SessionId, MetadataError> {
    let (session, request) = begin_attach_as(world, client, PATIENCE);
    loop {
        world.run(ticks(Duration::from_secs(1)));
        if let Some(answer) = world.take(request) {
            assert!(matches!(answer.result?, Response::Attached { holds_volume: true, .. }));
            return Ok(session);
        }
        living.iter().for_each(|session| assert_eq!(renew(world, *session, 0), Ok((vec![], true))));
    }
}

#[test]
fn exclusive_conflict_refuses_the_newcomer_only() {
    for (exclusive, newcomer) in [(true, false), (false, true), (true, true)] {
        let mut world = World::formed(3, 3);
        let session = attach(&mut world, client(exclusive), &[]).unwrap();
        let refused = attach(&mut world, client(newcomer), &[session]);
        assert_eq!(refused, Err(MetadataError::MountedElsewhere { session, at: "a:/mnt".into(), exclusive }));
        world.run(ticks(Duration::from_secs(3)));
        assert_eq!(world.status().sessions.len(), 1, "nothing is left of who was refused");
        world.check();
    }
}

/// Until shard 0 has ended a session, it counts as a mount and keeps its volume from being deleted.
#[test]
fn a_session_that_never_attached_is_fenced_as_soon_as_its_end_is_applied() {
    let mut world = World::formed(3, 3);
    let holder = attach(&mut world, client(true), &[]).unwrap();
    // The leader also looks for such sessions once a second. It cannot do so just in time in each round.
    for _ in 0..3 {
        let (detached, _) = world.open(client(false));
        world.call(ShardId::VOLUMES, detached, Request::Detach).unwrap();
        world.run(2);
        assert!(!world.map().sessions.contains_key(&detached), "after its detach");

        let (refused, request) = begin_attach_as(&mut world, client(true), PATIENCE);
        world.until("it is refused", |world| {
            renew(world, holder, 0).unwrap();
            world.answer(request).is_some()
        });
        assert!(matches!(world.take(request).unwrap().result, Err(MetadataError::MountedElsewhere { .. })));
        world.run(2);
        assert!(!world.map().sessions.contains_key(&refused), "after its refusal");
    }
    world.check();
}

#[test]
fn silent_sessions_are_fenced_in_exclusive_conflicts() {
    let mut world = World::formed(3, 3);
    let (first, second) = two_sessions(&mut world);
    // Like a mount, it asks until it is attached.
    let take_over = |world: &mut World, exclusive| {
        let (session, volume) = world.open(client(exclusive));
        let attached = world.call(ShardId::VOLUMES, session, attach_request(&volume, client(exclusive)));
        // The fenced mount had the volume, and may yet resume. So only an exclusive one gets the volume lease.
        let is_attached = matches!(attached, Ok(Response::Attached { holds_volume, .. }) if holds_volume == exclusive);
        assert!(is_attached, "{attached:?}");
        session
    };
    let third = take_over(&mut world, true);
    renew(&mut world, third, 0).unwrap();
    let begun = world.now;
    take_over(&mut world, false);
    assert!(world.now.since(begun) > SESSION_TTL);
    for session in [first, second, third] {
        assert!(matches!(renew(&mut world, session, 0), Err(MetadataError::SessionEnded { .. })));
    }
    world.check();
}

#[test]
fn leaving_exclusive_session_delays_all_but_later_generations() {
    let mut world = World::formed(3, 3);
    let incarnation =
        |n| ClientRecord { instance: "db".into(), instance_generation: InstanceGeneration(n), ..client(true) };
    let first = attach(&mut world, client(true), &[]).unwrap();
    let (_, request) = begin_attach_as(&mut world, incarnation(1), PATIENCE);
    world.run(ticks(Duration::from_secs(1)));
    renew(&mut world, first, 0).unwrap();
    world.run(ticks(Duration::from_secs(1)));
    world.call(ShardId::VOLUMES, first, Request::Detach).unwrap();
    world.until("it is answered", |world| world.answer(request).is_some());
    world.take(request).unwrap().result.unwrap();
    let begun = world.now;
    attach(&mut world, incarnation(2), &[]).unwrap();
    assert!(world.now.since(begun) < SESSION_TTL / 2);
}

/// Two attaches are proposed at the same time, and neither has seen the other.
#[test]
fn log_enforces_exclusivity_for_any_proposal() {
    let mut world = World::formed(3, 3);
    two_sessions(&mut world);
    let (session, volume) = world.open(client(true));
    let leader = world.leader(ShardId::VOLUMES).unwrap();
    world.command(leader, VolumesCommand::Attach { session, volume, client: client(true), read_only: false });
    world.run(4);
    assert!(!world.core(leader).volumes.machine.sessions().contains_key(&session));
}

#[test]
fn refused_newcomer_fences_no_session() {
    let mut world = World::formed(3, 3);
    let (living, silent) = two_sessions(&mut world);
    let go_on = |world: &mut World| {
        for _ in 0..4 {
            world.run(ticks(SESSION_TTL) / 3);
            renew(world, living, 1).unwrap();
        }
    };
    go_on(&mut world);
    let (_, request) = begin_attach_as(&mut world, client(true), PATIENCE);
    go_on(&mut world);
    assert!(matches!(world.take(request).unwrap().result, Err(MetadataError::MountedElsewhere { .. })));
    renew(&mut world, silent, 0).expect("it has lost nothing");
}
