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

fn read_after_eviction(sim: &mut Sim, writer: usize) -> Result<(), String> {
    let view = sim.leaders_map().and_then(|map| map.view(GROUP).cloned()).ok_or("the pool is not formed")?;
    let member = view.in_sync.iter().find(|member| **member != view.primary).ok_or("the primary is alone")?.node;
    sim.clients[READER].host = member.0;
    // Every read goes to storage, and no commit of the file's times ends the view's confirmation.
    sim.clients[READER].tune = |config| Config { read_cache_bytes: SLOT_BYTES, writeback_delay: OVER_BY, ..config };
    (READER..=writer).try_for_each(|host| mount(sim, host))?;
    let (written, inode) = create_in_group(sim, writer)?;
    let first = sim.record.calls.len();
    sim.write_at_once(writer, (written, inode), 0..1);
    sim.answers(first..first + 2, WITHIN)?;
    let replies = call(sim, READER, Call::Open { inode, mode: OpenMode::default() })?;
    let [Reply::Opened { handle, .. }] = replies.as_slice() else { return Err(format!("no handle: {replies:?}")) };
    let read = Call::Read { handle: *handle, offset: 0, length: SLOT_BYTES as u32 };
    sim.advance(Duration::from_secs(2))?;
    call(sim, READER, read.clone())?;

    let member = sim.nodes[member.0 as usize - 1].actor;
    let peers: Vec<Actor> = sim.nodes.iter().map(|node| node.actor).collect();
    let servers: Vec<Actor> = sim.servers.iter().map(|server| server.actor).collect();
    sim.unaware = vec![member, sim.clients[READER].actor];
    sim.part_for(member, &peers, WITHIN);
    let second = sim.record.calls.len();
    sim.write_at_once(writer, (written, inode), 0..1);
    sim.advance(LEADER_HEARD)?;
    sim.part_for(member, &servers, WITHIN);
    sim.answers(second..second + 2, WITHIN)?;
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
