//! Runs in which blocks are lost: a directed scenario, and random ones.

use super::{Failure, Outcome, PROGRESS_WITHIN, judged};
use crate::node::Process;
use crate::setup::{Flavour, Setup};
use crate::snapshots::plan;
use crate::{Sim, replicas};
use holdfast_client_core::{Call, ClientError, HandleId, OpenMode, Reply};
use holdfast_journal::memory::Loss;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkIndex, FileName, GroupId, InjectedBug, InodeId, ShardId, VolumeId};
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::namespace::{NewNode, SetAttributes};
use holdfast_wire::snapshot::{NewSnapshot, SnapshotRequest};
use std::time::Duration;

/// As [`super::run`], and rot hits all replicas of some blocks. Every third seed takes snapshots.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_with_losses(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    let setup = Setup { rots: true, restores: false, ..Setup::of(seed, bug) };
    judged(Sim::new(seed, setup, keep), |sim| {
        sim.losses.is_provoked = true;
        if seed.is_multiple_of(3) {
            sim.begin_snapshots();
        }
        sim.begin_all();
        sim.run_to_the_end()
    })
}

/// The block that rots.
const LOST: u64 = 2;
/// The byte that fills each block of a file. `None` for a block that must fail.
type Blocks = [Option<u8>];
const WRITTEN: [Option<u8>; 4] = [Some(1), Some(2), Some(3), Some(4)];
const DAMAGED: [Option<u8>; 4] = [Some(1), Some(2), None, Some(4)];

/// One member of a group misses a file, a second one fails, and a block of the file rots on the third. In even seeds the
/// second member returns with the block. In odd ones it has rotted there too.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_lost_block(seed: u64) -> Result<Outcome, Failure> {
    // This flavour has no ambushes.
    let setup = Setup {
        flavour: Flavour::Slow,
        calls: 0,
        nodes: 4,
        directed: true,
        rots: true,
        out_after: Duration::from_secs(600),
        ..Setup::of(seed, None)
    };
    judged(Sim::new(seed, setup, 0), |sim| {
        sim.calm();
        sim.hire_operator();
        sim.begin_servers();
        sim.advance(Duration::from_secs(5))?;
        let mut story = Story::begin(sim)?;
        story.lose_block(seed % 2 == 1)?;
        if seed % 2 == 1 {
            story.live_with_the_loss()?;
        } else {
            story.until("no block is damaged", |sim| damaged(sim) == 0)?;
            ["v", "v@s", "clone"].into_iter().try_for_each(|member| story.expect(member, &WRITTEN))?;
        }
        story.sim.check_replicas()?;
        story.sim.spawn(plan::delete_all);
        story.sim.await_operator()?;
        story.until("no chunk is left", |sim| sim.leftover().is_none() && damaged(sim) == 0)
    })
}

/// The blocks that the running nodes know to be damaged.
fn damaged(sim: &Sim) -> usize {
    sim.nodes.iter().flat_map(|node| &node.process).map(|process| process.store.reader().blocks_damaged()).sum()
}

fn unexpected(what: impl std::fmt::Debug) -> String {
    format!("unexpected answer: {what:?}")
}

/// A file in the volume `v`, its snapshot `v@s`, and a `clone` of that.
struct Story<'a> {
    sim: &'a mut Sim,
    volume: VolumeId,
    inode: InodeId,
    group: GroupId,
}

impl<'a> Story<'a> {
    fn begin(sim: &'a mut Sim) -> Result<Self, String> {
        let (limits, open, labels) = Default::default();
        let volume =
            match sim.ask_now(ShardId::CLUSTER, Request::CreateVolume { name: "v".into(), limits, open, labels })? {
                Response::Volume(record) => record.id,
                other => return Err(unexpected(other)),
            };
        sim.mount_member("v", false)?;
        let name = FileName::new(b"f").expect("a valid name");
        let inode = match sim.call_now(super::crossing::make(InodeId::ROOT, name, NewNode::File))? {
            Ok(Reply::Created { attributes, .. }) => attributes.inode,
            other => return Err(unexpected(other)),
        };
        sim.call_now(Call::Unmount)?.map_err(unexpected)?;
        let group = GroupId::of(volume, inode, ChunkIndex(0), sim.setup.groups);
        Ok(Self { sim, volume, inode, group })
    }

    fn until(&mut self, what: &str, holds: impl Fn(&Sim) -> bool) -> Result<(), String> {
        self.sim.advance_while(PROGRESS_WITHIN, Duration::from_millis(100), |sim| {
            (!holds(sim)).then(|| format!("timed out waiting until {what}"))
        })
    }

    fn until_in_sync(&mut self, count: usize) -> Result<(), String> {
        let group = self.group;
        let in_sync = |sim: &Sim| Some(sim.leaders_map()?.view(group)?.in_sync.len());
        self.until(&format!("{count} members are in sync"), |sim| in_sync(sim) == Some(count))
    }

    /// Makes a call on the file through a new mount, and returns the first error of the call and its sync.
    fn change(&mut self, member: &str, call: impl Fn(HandleId) -> Call) -> Result<Option<ClientError>, String> {
        let (inode, handle) = (self.inode, self.open(member, true)?);
        let results = [call(handle), Call::Fsync { inode, handle: Some(handle), data_only: false }];
        let results: Vec<_> = results.into_iter().map(|call| self.sim.call_now(call)).collect::<Result<_, _>>()?;
        self.sim.call_now(Call::Unmount)?.map_err(unexpected)?;
        Ok(results.into_iter().find_map(Result::err))
    }

    fn write(&mut self, member: &str, offset: u64, bytes: Vec<u8>) -> Result<Option<ClientError>, String> {
        self.change(member, |handle| Call::write(handle, offset, bytes.clone().into()))
    }

    fn fill(&mut self, member: &str, block: u64, byte: u8) -> Result<(), String> {
        let error = self.write(member, block * BLOCK_BYTES, vec![byte; BLOCK_BYTES as usize])?;
        error.map_or(Ok(()), |error| Err(format!("{member}, block {block}: {error}")))
    }

    fn truncate(&mut self, member: &str, size: u64) -> Result<(), String> {
        let (inode, set) = (self.inode, SetAttributes { size: Some(size), ..SetAttributes::default() });
        let error = self.change(member, |_| Call::SetAttributes { inode, set: set.clone() })?;
        error.map_or(Ok(()), |error| Err(format!("{member}, size {size}: {error}")))
    }

    fn open(&mut self, member: &str, write: bool) -> Result<HandleId, String> {
        self.sim.mount_member(member, !write)?;
        match self.sim.call_now(Call::Open { inode: self.inode, mode: OpenMode { write, ..OpenMode::default() } })? {
            Ok(Reply::Opened { handle, .. }) => Ok(handle),
            other => Err(unexpected(other)),
        }
    }

    /// Reads the file block by block.
    fn expect(&mut self, member: &str, blocks: &Blocks) -> Result<(), String> {
        let handle = self.open(member, false)?;
        for (block, expected) in (0..).zip(blocks) {
            let read = Call::read(handle, block * BLOCK_BYTES, BLOCK_BYTES as u32);
            match (self.sim.call_now(read)?, expected) {
                (Err(ClientError::Damaged), None) => {}
                (Ok(Reply::Data(data)), Some(byte))
                    if data.clone().into_bytes() == vec![*byte; BLOCK_BYTES as usize] => {}
                (other, _) => {
                    return Err(format!("{member}, block {block}: not {expected:?} but {:.200}", unexpected(other)));
                }
            }
        }
        self.sim.call_now(Call::Unmount)?.map(drop).map_err(unexpected)
    }

    fn snapshot_and_clone(&mut self) -> Result<(), String> {
        let new = NewSnapshot { volume: self.volume, name: "s".into(), labels: Default::default(), nonce: 1 };
        let mut ask = |request: SnapshotRequest| {
            let request = Request::Snapshot(Box::new(request));
            self.sim.ask_now(request.route().shard.expect("it names its shard"), request)
        };
        let snapshot = match ask(SnapshotRequest::Create(new))? {
            Response::Snapshots(one) if one.len() == 1 => one[0].id,
            other => return Err(unexpected(other)),
        };
        let (limits, open, labels) = Default::default();
        ask(SnapshotRequest::Clone { snapshot, name: "clone".into(), limits, open, labels, nonce: 2 }).map(drop)
    }

    /// Lets the block rot on some nodes at the same moment.
    fn rot(&mut self, nodes: &[usize]) -> Result<(), String> {
        // A replay of the journal would write the block again.
        let is_clean = |process: &Process| process.checkpointed && !process.store.is_dirty();
        let are_clean = |sim: &Sim| nodes.iter().all(|at| sim.nodes[*at].process.as_ref().is_some_and(is_clean));
        self.until("the nodes have made a checkpoint", are_clean)?;
        for &at in nodes {
            let process = self.sim.nodes[at].process.as_ref().ok_or("the node is down")?;
            let oldest = replicas::list(&process.store, self.group)?.first().ok_or("the node lacks the file")?.chunk;
            self.sim.damage(at, (self.group, oldest, LOST as u32), 0);
        }
        Ok(())
    }

    fn lose_block(&mut self, is_for_good: bool) -> Result<(), String> {
        let map = self.sim.leaders_map().ok_or("there is no leader")?;
        let members = map.view(self.group).map_or(&[][..], |view| &view.in_sync);
        let [behind, failed, rotten] = [0, 1, 2].map(|at| members[at].node.0 as usize - 1);
        let actors: Vec<_> = self.sim.nodes.iter().map(|node| node.actor).collect();
        self.sim.crash_actor(actors[behind], Loss::Process);
        (0..).zip(WRITTEN.into_iter().flatten()).try_for_each(|(block, byte)| self.fill("v", block, byte))?;
        self.snapshot_and_clone()?;
        // This version shares the block with the snapshot's.
        self.fill("v", 0, 1)?;
        self.rot(&if is_for_good { vec![rotten, failed] } else { vec![rotten] })?;
        self.sim.crash_actor(actors[failed], Loss::Process);
        self.until_in_sync(1)?;
        self.sim.restart_actor(actors[behind]);
        self.until_in_sync(2)?;
        self.fill("v", 1, 2)?;
        self.sim.restart_actor(actors[failed]);
        self.until_in_sync(3)
    }

    fn live_with_the_loss(&mut self) -> Result<(), String> {
        for actor in self.sim.nodes.iter().map(|node| node.actor).collect::<Vec<_>>() {
            self.sim.crash_actor(actor, Loss::Power);
            self.sim.restart_actor(actor);
        }
        self.sim.advance(Duration::from_secs(5))?;
        self.until("the groups are whole", |sim| sim.degraded().is_none())?;
        // No primary knows of the loss now.
        self.truncate("clone", LOST * BLOCK_BYTES + 10)?;
        self.fill("clone", LOST + 2, 5)?;
        self.expect("clone", &[Some(1), Some(2), None, Some(0), Some(5)])?;
        self.truncate("clone", LOST * BLOCK_BYTES)?;
        self.fill("clone", LOST + 1, 6)?;
        self.expect("clone", &[Some(1), Some(2), Some(0), Some(6)])?;

        if self.write("v", LOST * BLOCK_BYTES + 10, vec![7; 10])? != Some(ClientError::Damaged) {
            return Err("a write to a part of the lost block has not failed".into());
        }
        self.expect("v", &DAMAGED)?;
        self.fill("v", LOST, 3)?;
        self.expect("v", &WRITTEN)?;
        self.expect("v@s", &DAMAGED)?;
        self.until("the groups are whole", |sim| sim.degraded().is_none())
    }
}
