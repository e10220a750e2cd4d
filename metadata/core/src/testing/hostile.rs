//! A mount that lies. It sends the golden requests with extreme numbers in them, under a valid credential and session.
//! It may spoil its own volume, but it must not stop a server or change another volume.

use super::credentials::{issue, mount, mounts, new_volume, open};
use super::{World, envelope};
use crate::api::Caller;
use holdfast_store::{KeyRange, View};
use holdfast_types::prng::Prng;
use holdfast_types::{InodeId, SessionId, ShardId};
use holdfast_wire::codec;
use holdfast_wire::credential::Role;
use holdfast_wire::metadata::{ClientRecord, Envelope, MetadataError, Request};
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, Query, RenameMode};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

const FIXTURES: [&str; 2] = [
    include_str!("../../../../tests/compat/fixtures/0.1.0.txt"),
    include_str!("../../../../tests/compat/fixtures/0.2.0.txt"),
];
const EXTREMES: [u64; 9] =
    [0xffff, 1 << 31, 0xffff_ffff, 1 << 32, 1 << 40, (1 << 63) - 1, 1 << 63, u64::MAX - 1, u64::MAX];

/// Those that a mount may send.
fn golden_requests() -> Vec<Request> {
    let lines = FIXTURES.iter().flat_map(|text| text.lines()).filter_map(|line| line.split_once(' '));
    let read = |(name, hex): (&str, &str)| {
        let byte = |at| u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).unwrap();
        let bytes = || (0..hex.len() / 2).map(byte).collect::<Vec<u8>>();
        match name.split('.').next()? {
            "envelope" => Some(codec::decode::<Envelope>(&bytes()).unwrap().request),
            "mutation" => Some(Request::Mutate(codec::decode::<Mutation>(&bytes()).unwrap())),
            "query" => Some(Request::Query(codec::decode::<Query>(&bytes()).unwrap())),
            _ => None,
        }
    };
    lines.filter_map(read).filter(|request: &Request| request.route().roles.has(Role::Mount)).collect()
}

/// Replaces some of the numbers in a message: with small ones, which name things that exist, or with extremes.
fn distort<T: serde::Serialize + serde::de::DeserializeOwned>(mut message: T, times: u64, prng: &mut Prng) -> T {
    for _ in 0..times {
        let mut bytes = codec::encode(&message).to_vec();
        let start = prng.between(1, bytes.len() as u64 - 1) as usize;
        let end = (start..bytes.len()).find(|at| bytes[*at] < 0x80).unwrap_or(start);
        let number = if prng.chance(1, 2) { prng.below(9) } else { *prng.pick(&EXTREMES) };
        bytes.splice(start..=end, codec::encode(&number)[1..].iter().copied());
        message = codec::decode(&bytes).unwrap_or(message);
    }
    message
}

/// The inodes, names and extended attributes of the volume `main`.
fn rows_of_main(world: &World) -> Vec<(bytes::Bytes, bytes::Bytes)> {
    let table = world.table(1, ShardId::VOLUMES);
    let of_main = |key: &[u8]| matches!(key[0], 1..=5) && key[1..9] == 1u64.to_be_bytes();
    table.range(KeyRange::all()).map(Result::unwrap).filter(|(key, _)| of_main(key)).collect()
}

/// Attaches a second session, for which the first one releases the volume lease.
fn share(world: &mut World, liar: Caller, first: SessionId) -> SessionId {
    let client = ClientRecord::default();
    let (second, volume) = open(world, liar, "own", &client, false).unwrap();
    let attach = envelope(ShardId::VOLUMES, second, Request::Attach { volume, client, read_only: false });
    let waiting = world.ask_as(1, liar, attach);
    world.run(3);
    let release = Request::ReleaseVolume { event: 1, open: Vec::new() };
    world.call_as(liar, envelope(ShardId::VOLUMES, first, release)).result.unwrap();
    world.until("attached", |world| world.answer(waiting).is_some());
    second
}

/// Returns the number of requests that succeeded.
fn lie(seed: u64, golden: &[Request], sent: &mut Vec<Envelope>) -> usize {
    let (mut world, mut prng) = (World::formed(1, 3), Prng::new(seed));
    let (victim, _) = world.attach();
    world.create(victim, InodeId::ROOT, "name", NewNode::File);
    let before = rows_of_main(&world);
    assert!(before.len() > 2);

    let own = new_volume(&mut world, Caller::Admin, "own");
    let liar = issue(&mut world, "liar", mounts(own.id, false, false));
    let mut sessions: Vec<SessionId> = vec![mount(&mut world, liar, "own")];
    if seed % 2 == 1 {
        sessions.push(share(&mut world, liar, sessions[0]));
    }
    for (number, node) in [NewNode::Directory, NewNode::File].iter().cycle().take(7).enumerate() {
        let create =
            world.mutation(sessions[0], super::create(InodeId::ROOT, &format!("{number}"), node.clone(), false));
        world.call_as(liar, create).result.unwrap();
    }

    let mut succeeded = 0;
    for _ in 0..150 {
        let (which, times) = (prng.below(sessions.len() as u64) as usize, prng.below(12));
        let mut request = match distort(prng.pick(golden).clone(), times, &mut prng) {
            Request::Mutate(mutation) => world.mutation(sessions[which], mutation),
            other => envelope(other.route().shard.unwrap_or(ShardId::VOLUMES), sessions[which], other),
        };
        if prng.chance(1, 8) {
            request = distort(request, 2, &mut prng);
        }
        sent.push(request.clone());
        let number = world.ask_until(1, liar, request, Duration::from_millis(300));
        world.tick();
        assert_eq!(world.halted(1), None);
        match world.take(number).map(|answer| answer.result) {
            Some(Ok(_)) => succeeded += 1,
            Some(Err(MetadataError::SessionEnded { .. })) => sessions[which] = mount(&mut world, liar, "own"),
            Some(Err(_)) | None => {}
        }
    }
    assert_eq!(rows_of_main(&world), before);
    // What the lies left behind must not stop the sessions' expiry or a restart either.
    world.run(crate::api::ticks(Duration::from_secs(20)));
    world.crash(1, seed);
    world.start(1);
    world.attach();
    assert_eq!(world.halted(1), None);
    succeeded
}

#[test]
fn extreme_requests_stop_no_server_and_change_no_other_volume() {
    let golden = golden_requests();
    let seeds = if super::figures::is_long() { 5000 } else { 100 };
    let (mut succeeded, mut failures) = (0, Vec::new());
    for seed in 0..seeds {
        let mut sent = Vec::new();
        match catch_unwind(AssertUnwindSafe(|| lie(seed, &golden, &mut sent))) {
            Ok(count) => succeeded += count as u64,
            Err(_) => failures.push(format!("seed {seed}, after {} requests; the last: {:?}", sent.len(), sent.last())),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(succeeded > 10 * seeds, "only {succeeded} requests got past the checks");
}

#[test]
fn a_rename_into_a_very_deep_directory_is_refused() {
    let mut world = World::formed(1, 3);
    let (session, _) = world.attach();
    world.create(session, InodeId::ROOT, "moved", NewNode::Directory);
    let nest = |parent, _| world.create(session, parent, "d", NewNode::Directory).inode;
    let deepest = (0..crate::ops::rename::DEPTH_MAX).fold(InodeId::ROOT, nest);
    let (from_name, to_name) = (super::name("moved"), super::name("moved"));
    let mode = RenameMode::Replace;
    let rename =
        Mutation::Rename { from_parent: InodeId::ROOT, from_name, to_parent: deepest, to_name, mode, open: None };
    assert_eq!(world.mutate(session, rename), Err(NamespaceError::TooManyLinks.into()));
    world.check();
}
