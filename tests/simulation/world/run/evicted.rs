//! Directed scenarios in which a member misses a write and is evicted. Neither it nor the mount on its host learns of
//! the new view before that mount reads the bytes.

use super::crossing::run_told_with;
use super::timing::{call, mount};
use super::{Failure, Outcome, Sim};
use crate::blocks::SLOT_BYTES;
use crate::script::APART;
use holdfast_client_core::{Call, Config, HandleId, OpenMode, Reply};
use holdfast_sim::Actor;
use holdfast_types::{ChunkIndex, FileName, GroupId, InjectedBug, InodeId};
use holdfast_wire::namespace::NewNode;
use std::time::Duration;

/// Deadline for a scenario.
const OVER_BY: Duration = Duration::from_secs(20);
/// The length of the partitions, and the deadline for a write.
const WITHIN: Duration = Duration::from_secs(5);
/// The member hears the metadata leader for this long after it has lost its peers. That is too short for it to report
/// its primary, and long enough for it to serve leased reads after its eviction.
const LEADER_HEARD: Duration = Duration::from_millis(1_400);
pub(super) const GROUP: GroupId = GroupId(0);
const READER: usize = 0;

/// Another host writes.
pub(crate) fn run_evicted_by_other(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    run_told_with(seed, bug, OVER_BY, |sim| read_after_eviction(sim, READER + 1))
}

/// The reader itself writes, and holds the volume lease. Its primary acknowledges the write in the next view.
pub(crate) fn run_evicted_by_own_write(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    run_told_with(seed, bug, OVER_BY, |sim| read_after_eviction(sim, READER))
}

/// Another host writes and closes the file. The reader gets its lease after that, and has confirmed the view before.
pub(crate) fn run_evicted_before_lease(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    run_told_with(seed, bug, OVER_BY, |sim| {
        let writer = READER + 1;
        let member = mount_beside_member(sim, writer)?;
        let (handle, inode) = write_in_group(sim, writer)?;
        let read = open_for_read(sim, inode)?;
        sim.advance(Duration::from_secs(2))?;
        call(sim, READER, read)?;

        write_past(sim, member, writer, (handle, inode))?;
        call(sim, writer, Call::Release { handle })?;
        sim.advance(Duration::from_millis(100))?;
        let read = open_for_read(sim, inode)?;
        // Its answer says since when the volume has been quiet.
        call(sim, READER, Call::ReadDirectory { inode: InodeId::ROOT, after: 0, limit: 1, plus: false })?;
        read_unaware(sim, read)
    })
}

fn read_after_eviction(sim: &mut Sim, writer: usize) -> Result<(), String> {
    let member = mount_beside_member(sim, writer)?;
    let (handle, inode) = write_in_group(sim, writer)?;
    let read = open_for_read(sim, inode)?;
    sim.advance(Duration::from_secs(2))?;
    call(sim, READER, read.clone())?;
    write_past(sim, member, writer, (handle, inode))?;
    read_unaware(sim, read)
}

/// Mounts the writer, and the reader on the host of a member that is not the primary. Returns that member.
fn mount_beside_member(sim: &mut Sim, writer: usize) -> Result<Actor, String> {
    let view = sim.leaders_map().and_then(|map| map.view(GROUP).cloned()).ok_or("the pool is not formed")?;
    let member = view.in_sync.iter().find(|member| **member != view.primary).ok_or("the primary is alone")?.node;
    // A new worker would wait for the map that the scenario withholds.
    sim.setup.kills_workers = false;
    sim.clients[READER].host = member.0;
    // Every read goes to storage, and no commit of the file's times ends the view's confirmation.
    sim.clients[READER].tune = |config| Config { read_cache_bytes: SLOT_BYTES, writeback_delay: OVER_BY, ..config };
    (READER..=writer).try_for_each(|host| mount(sim, host))?;
    Ok(sim.nodes[member.0 as usize - 1].actor)
}

/// Creates a file in [`GROUP`], and writes its first slot.
fn write_in_group(sim: &mut Sim, writer: usize) -> Result<(HandleId, InodeId), String> {
    let file = create_in_group(sim, writer)?;
    let first = sim.record.calls.len();
    sim.write_at_once(writer, file, 0..1);
    sim.answers(first..first + 2, WITHIN)?;
    Ok(file)
}

/// Opens a file on the reader, and returns the call that reads its first slot.
fn open_for_read(sim: &mut Sim, inode: InodeId) -> Result<Call, String> {
    let replies = call(sim, READER, Call::Open { inode, mode: OpenMode::default() })?;
    let [Reply::Opened { handle, .. }] = replies.as_slice() else { return Err(format!("no handle: {replies:?}")) };
    Ok(Call::read(*handle, 0, SLOT_BYTES as u32))
}

/// Overwrites the first slot while a member is cut off, which evicts it.
fn write_past(sim: &mut Sim, member: Actor, writer: usize, file: (HandleId, InodeId)) -> Result<(), String> {
    let peers: Vec<Actor> = sim.nodes.iter().map(|node| node.actor).collect();
    let servers: Vec<Actor> = sim.servers.iter().map(|server| server.actor).collect();
    sim.unaware = vec![member, sim.clients[READER].actor];
    sim.part_for(member, &peers, WITHIN);
    let first = sim.record.calls.len();
    sim.write_at_once(writer, file, 0..1);
    sim.advance(LEADER_HEARD)?;
    sim.part_for(member, &servers, WITHIN);
    sim.answers(first..first + 2, WITHIN).map(drop)
}

/// Starts a read, and lets the new map through a second later.
fn read_unaware(sim: &mut Sim, read: Call) -> Result<(), String> {
    sim.call(READER, APART, read);
    sim.advance(Duration::from_secs(1))?;
    sim.unaware.clear();
    Ok(())
}

/// Creates files until the first chunk of one is in [`GROUP`].
pub(super) fn create_in_group(sim: &mut Sim, host: usize) -> Result<(HandleId, InodeId), String> {
    let (volume, groups) = (sim.record.volume.ok_or("no volume")?, sim.setup.groups);
    for number in 0..200 {
        let name = FileName::new(format!("f{number}").as_bytes()).expect("a valid name");
        let (parent, node, open) =
            (InodeId::ROOT, NewNode::File, Some(OpenMode { write: true, ..OpenMode::default() }));
        let create = Call::Create { parent, name, node, mode: 0o644, umask: 0, uid: 0, gid: 0, exclusive: true, open };
        if let [Reply::Created { attributes, handle: Some(handle), .. }] = call(sim, host, create)?.as_slice()
            && GroupId::of(volume, attributes.inode, ChunkIndex(0), groups) == GROUP
        {
            return Ok((*handle, attributes.inode));
        }
    }
    Err("no file is in the group".into())
}
