//! Measures takeovers and failovers in simulated time, which does not depend on the machine's load.
//!
//! The lost host is cut off and closes no connection, so the others must find out by their timeouts.

use super::crossing::{make, run_told};
use super::evicted::{GROUP, create_in_group};
use super::outage::name;
use super::timing::{create_open, mount};
use super::{Failure, Sim};
use holdfast_client_core::{Call, Config, HandleId};
use holdfast_journal::memory::Loss;
use holdfast_sim::Actor;
use holdfast_types::{InodeId, InstanceGeneration, SessionId, ShardId};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::NewNode;
use holdfast_wire::predecessor::{Evidence, Predecessor};
use std::time::Duration;

/// Deadlines for a scenario, and for a write. Both are far above the bounds.
const OVER_BY: Duration = Duration::from_secs(40);
const WRITTEN_WITHIN: Duration = Duration::from_secs(15);
const WRITER: usize = 0;
const SUCCESSOR: usize = 1;
const BYSTANDER: usize = 2;

/// Why a successor gets the file of a lost host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakeoverBy {
    /// The lost host's session times out.
    Silence,
    /// An administrator fences that session.
    Fence,
    /// The successor is the next generation of the same instance.
    Generation,
}

/// The server that a writer loses.
#[derive(Clone, Copy, Debug)]
pub enum LostServer {
    /// The leader of the cluster shard.
    ClusterLeader,
    /// The leader of the volume's shard.
    VolumeLeader,
    /// The primary of the file's group, in the middle of a write. Its members then probe it.
    BusyPrimary,
    /// That primary between two writes, when no member waits for it.
    IdlePrimary,
    /// Another member of that group.
    Secondary,
}

/// The time from the loss of a writer until its successor has mounted the volume and opened the file. The writer holds
/// the volume lease, or only the file's if the volume `is_shared`.
///
/// # Errors
/// [`Failure`]: a call failed or hung, or a check has failed.
pub fn takeover_time(seed: u64, by: TakeoverBy, is_shared: bool) -> Result<Duration, Failure> {
    measure(seed, |sim| {
        if by == TakeoverBy::Generation {
            sim.clients[WRITER].tune = |config| with_generation(config, 1);
            sim.clients[SUCCESSOR].tune = |config| with_generation(config, 2);
        }
        if is_shared {
            mount(sim, BYSTANDER)?;
        }
        mount(sim, WRITER)?;
        let (handle, inode) = create_open(sim, "held")?;
        write_durably(sim, WRITER, (handle, inode))?;
        sim.must(WRITER, Call::SyncAll)?;
        let session = sim.session_of(WRITER).ok_or("the writer has no session")?;

        let (lost, begun) = (sim.clients[WRITER].actor, sim.world.now());
        cut_off(sim, lost);
        if by == TakeoverBy::Fence {
            sim.fence_client(WRITER);
            sim.ask_as_admin(ShardId::VOLUMES, Request::EndSession { session });
        }
        mount(sim, SUCCESSOR)?;
        let handle = sim.open_file(SUCCESSOR, inode, true)?;
        let took = sim.world.now().since(begun);
        write_durably(sim, SUCCESSOR, (handle, inode))?;
        Ok(took)
    })
}

/// The time from the loss of servers, as on one host, until a write and a new name are durable.
///
/// # Errors
/// [`Failure`]: a call failed or hung, or a check has failed.
pub fn failover_time(seed: u64, lost: &[LostServer]) -> Result<Duration, Failure> {
    measure(seed, |sim| {
        mount(sim, WRITER)?;
        let file = create_in_group(sim, WRITER)?;
        sim.must(WRITER, Call::SyncAll)?;
        write_durably(sim, WRITER, file)?;
        // The group settles, and is idle.
        sim.advance(Duration::from_millis(500))?;

        let servers = lost.iter().map(|role| actor_of(sim, *role).ok_or("no server has that role"));
        let servers = servers.collect::<Result<Vec<Actor>, _>>()?;
        let begun = sim.world.now();
        let first = sim.record.calls.len();
        sim.write_at_once(WRITER, file, 0..1);
        if let Some(at) = lost.iter().position(|role| matches!(role, LostServer::BusyPrimary)) {
            let server = servers[at];
            // The write reaches the members, and stays unsettled because their replies are lost.
            for node in sim.nodes.iter().filter(|node| node.actor != server) {
                sim.world.network().block(node.actor, server);
            }
            sim.advance(Duration::from_millis(50))?;
        }
        for server in servers {
            cut_off(sim, server);
        }
        sim.answers(first..first + 2, WRITTEN_WITHIN)?;
        sim.must(WRITER, make(InodeId::ROOT, name("after"), NewNode::Directory))?;
        sim.must(WRITER, Call::SyncAll)?;
        Ok(sim.world.now().since(begun))
    })
}

/// The time from the return of power until the writer's host has mounted the volume again and synced a write.
///
/// # Errors
/// [`Failure`]: a call failed or hung, or a check has failed.
pub fn remount_time(seed: u64, is_shared: bool) -> Result<Duration, Failure> {
    measure(seed, |sim| {
        mount(sim, WRITER)?;
        if is_shared {
            mount(sim, BYSTANDER)?;
        }
        let (handle, inode) = create_open(sim, "held")?;
        write_durably(sim, WRITER, (handle, inode))?;
        sim.must(WRITER, Call::SyncAll)?;
        inherit_record(sim)?;
        let (servers, nodes) = (sim.servers.iter().map(|server| server.actor), sim.nodes.iter().map(|node| node.actor));
        let all: Vec<Actor> = servers.chain(nodes).collect();
        let writer = sim.clients[WRITER].actor;
        all.iter().chain([&writer]).for_each(|actor| sim.crash_actor(*actor, Loss::Power));
        sim.advance(Duration::from_secs(1))?;

        let begun = sim.world.now();
        all.iter().chain([&writer]).for_each(|actor| sim.restart_actor(*actor));
        mount(sim, SUCCESSOR)?;
        let handle = sim.open_file(SUCCESSOR, inode, true)?;
        write_durably(sim, SUCCESSOR, (handle, inode))?;
        Ok(sim.world.now().since(begun))
    })
}

/// A clone of the writer's machine mounts the volume while the writer is cut off, under a leader that has not heard the
/// writer. Returns the time from the writer's return until it has synced a write through its old descriptor.
///
/// # Errors
/// [`Failure`]: the writer was not fenced or did not resume, or a check has failed.
pub fn return_time_beside_clone(seed: u64) -> Result<Duration, Failure> {
    measure(seed, |sim| {
        mount(sim, WRITER)?;
        let file = create_open(sim, "held")?;
        write_durably(sim, WRITER, file)?;
        sim.must(WRITER, Call::SyncAll)?;
        let session = inherit_record(sim)?;
        cut_off(sim, sim.clients[WRITER].actor);
        cut_off(sim, actor_of(sim, LostServer::VolumeLeader).ok_or("no leader")?);
        mount(sim, SUCCESSOR)?;
        if !sim.was_ended(session) {
            return Err("the clone has got the volume beside its original".into());
        }

        let begun = sim.world.now();
        sim.world.network().unblock_all();
        write_durably(sim, WRITER, file)?;
        Ok(sim.world.now().since(begun))
    })
}

/// Gives the successor the writer's record from another boot. Returns the writer's session.
fn inherit_record(sim: &mut Sim) -> Result<SessionId, String> {
    let session = sim.session_of(WRITER).ok_or("the writer has no session")?;
    let pid = sim.clients[WRITER].mount.as_ref().ok_or("the writer has no mount")?.config.client.pid;
    sim.clients[SUCCESSOR].predecessors = vec![Predecessor { session, pid, evidence: Evidence::Inherited }];
    // It may end before its lease does.
    sim.record.forced.insert(session);
    Ok(session)
}

/// Runs a scenario that returns a time, heals the network, and runs the audit and all checks.
fn measure(seed: u64, act: impl FnOnce(&mut Sim) -> Result<Duration, String>) -> Result<Duration, Failure> {
    let mut took = Duration::ZERO;
    run_told(seed, OVER_BY, |sim| {
        sim.setup.kills_workers = false;
        took = act(sim)?;
        sim.world.network().unblock_all();
        Ok(())
    })?;
    Ok(took)
}

fn with_generation(mut config: Config, generation: u64) -> Config {
    config.client.instance = "database".into();
    config.client.instance_generation = InstanceGeneration(generation);
    config
}

fn actor_of(sim: &Sim, server: LostServer) -> Option<Actor> {
    let map = sim.leaders_map()?;
    let view = map.view(GROUP)?;
    let node = match server {
        LostServer::ClusterLeader => return Some(sim.servers[sim.leader_of(0)?].actor),
        LostServer::VolumeLeader => return Some(sim.servers[sim.leader_of(1)?].actor),
        LostServer::BusyPrimary | LostServer::IdlePrimary => view.primary.node,
        LostServer::Secondary => view.in_sync.iter().find(|member| **member != view.primary)?.node,
    };
    Some(sim.nodes[node.0 as usize - 1].actor)
}

fn cut_off(sim: &mut Sim, lost: Actor) {
    let others: Vec<Actor> = (0..sim.director.0).map(Actor).filter(|actor| *actor != lost).collect();
    sim.world.network().part(&[lost], &others);
}

fn write_durably(sim: &mut Sim, host: usize, file: (HandleId, InodeId)) -> Result<(), String> {
    let first = sim.record.calls.len();
    sim.write_at_once(host, file, 0..1);
    sim.answers(first..first + 2, WRITTEN_WITHIN).map(drop)
}
