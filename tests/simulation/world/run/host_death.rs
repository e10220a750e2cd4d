//! A host creates, rewrites and changes files, and dies at a random instant. Another host then reads them.
//!
//! Each file must be as it was at one of its closes, or absent if it is new. Before the death, the worker restarts and
//! the other host recalls leases.

use super::crossing::{make, run_told};
use super::exchange::WRITES;
use super::{Failure, Outcome, Sim};
use crate::blocks::{REGION, SLOT_BYTES, fill, offset_of};
use holdfast_client_core::{Call, ClientError, Config, HandleId, OpenMode, Reply};
use holdfast_journal::memory::Loss;
use holdfast_sim::Fault;
use holdfast_types::size::KIB;
use holdfast_types::{FileName, InodeId, ShardId};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{NamespaceError, NewNode, RenameMode, SetAttributes};
use std::ops::Range;
use std::time::Duration;

const WRITER: usize = 0;
const READER: usize = 1;
/// Deadlines for the whole scenario, and for each call.
const OVER_BY: Duration = Duration::from_secs(40);
const ANSWERED_WITHIN: Duration = Duration::from_secs(15);
/// A file of more than ten slots takes several writes to storage.
const REQUEST_BYTES: u64 = 16 * KIB;

/// A file of the writer's.
struct Written {
    inode: InodeId,
    /// The names that it has had.
    names: Vec<FileName>,
    /// Its content at each close.
    versions: Vec<Vec<u8>>,
    /// A sync has made its name durable.
    is_synced: bool,
}

struct Scenario<'a> {
    sim: &'a mut Sim,
    directory: InodeId,
    files: Vec<Written>,
    names: u64,
}

impl Scenario<'_> {
    fn try_ask(&mut self, host: usize, call: Call) -> Result<Result<Reply, ClientError>, String> {
        let (record, end) = (self.sim.record.calls.len(), self.sim.world.now() + ANSWERED_WITHIN);
        self.sim.call(host, 0, call);
        loop {
            match &self.sim.record.calls[record].returned {
                Some(returned) => return Ok(returned.result.clone()),
                None if self.sim.world.now() > end => return Err(format!("{:?} hangs", self.sim.record.calls[record])),
                None => self.sim.advance(Duration::from_micros(200))?,
            }
        }
    }

    fn ask(&mut self, host: usize, call: Call) -> Result<Reply, String> {
        self.try_ask(host, call.clone())?.map_err(|error| format!("host {host}: {call:?} failed: {error}"))
    }

    /// A new worker does not get a handle whose release was in flight, so it may not know the handle.
    fn release(&mut self, host: usize, handle: HandleId) -> Result<(), String> {
        let killed_before = self.sim.stats.cores_killed;
        match self.try_ask(host, Call::Release { handle })? {
            Ok(_) => Ok(()),
            Err(ClientError::BadHandle) if self.sim.stats.cores_killed > killed_before => Ok(()),
            Err(error) => Err(format!("host {host}: the release of {handle:?} failed: {error}")),
        }
    }

    fn new_name(&mut self) -> FileName {
        self.names += 1;
        FileName::new(format!("d{}", self.names).as_bytes()).expect("a valid name")
    }

    fn open(&mut self, host: usize, inode: InodeId, mode: OpenMode) -> Result<HandleId, String> {
        match self.ask(host, Call::Open { inode, mode })? {
            Reply::Opened { handle, .. } => Ok(handle),
            other => Err(format!("an open returned {other:?}")),
        }
    }

    /// Lets a little time pass, and sometimes more than a create waits for its file's close.
    fn pause(&mut self) -> Result<(), String> {
        let longest_us = *self.sim.prng.pick(&[1, 1, 1, 1, 3_000, 3_000, 30_000, 800_000]);
        let pause = Duration::from_micros(self.sim.prng.below(longest_us));
        if self.sim.prng.chance(1, 25) {
            self.sim.forget_what_was_read(WRITER);
        }
        self.sim.advance(pause)
    }

    /// Writes slots in one or two calls, and follows them in `content`.
    fn write(&mut self, handle: HandleId, slots: Range<u64>, content: &mut Vec<u8>) -> Result<(), String> {
        let middle = self.sim.prng.between(slots.start, slots.end);
        for part in [slots.start..middle, middle..slots.end].into_iter().filter(|part| !part.is_empty()) {
            let (offset, data) = (offset_of(part.start), fill(self.sim.record.calls.len() as u64 + 1, part));
            let range = offset as usize..offset as usize + data.len();
            content.resize(content.len().max(range.end), 0);
            content[range].copy_from_slice(&data);
            self.ask(WRITER, Call::write(handle, offset, data.into()))?;
            self.pause()?;
        }
        Ok(())
    }

    fn close(&mut self, at: usize, handle: HandleId, content: Vec<u8>) -> Result<(), String> {
        self.ask(WRITER, Call::Flush { handle })?;
        self.files[at].versions.push(content);
        self.release(WRITER, handle)
    }

    fn slot_count(&mut self) -> u64 {
        let most = if self.sim.prng.chance(1, 5) { REGION } else { 4 };
        self.sim.prng.between(1, most)
    }

    fn create(&mut self) -> Result<(), String> {
        let (parent, name, node, open) = (self.directory, self.new_name(), NewNode::File, Some(WRITES));
        let names = vec![name.clone()];
        let create = Call::Create { parent, name, node, mode: 0o644, umask: 0, uid: 0, gid: 0, exclusive: true, open };
        let Reply::Created { attributes, handle: Some(handle), .. } = self.ask(WRITER, create)? else {
            return Err("a create returned no handle".into());
        };
        self.files.push(Written { inode: attributes.inode, names, versions: Vec::new(), is_synced: false });
        let (count, mut content) = (self.slot_count(), Vec::new());
        self.write(handle, 0..count, &mut content)?;
        self.close(self.files.len() - 1, handle, content)
    }

    /// Rewrites a file after a truncation, or changes it in place.
    fn change(&mut self, at: usize, truncates: bool) -> Result<(), String> {
        let (inode, mut content) = (self.files[at].inode, self.files[at].versions.last().cloned().unwrap_or_default());
        let handle = self.open(WRITER, inode, WRITES)?;
        if truncates {
            let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
            self.ask(WRITER, Call::SetAttributes { inode, set })?;
            content.clear();
        }
        let first = self.sim.prng.between(0, (content.len() as u64 / SLOT_BYTES).min(REGION - 1));
        let end = (first + self.slot_count()).min(REGION);
        self.write(handle, first..end, &mut content)?;
        self.close(at, handle, content)
    }

    /// Overwrites the first and the last slot of a file.
    fn patch(&mut self, at: usize) -> Result<(), String> {
        let mut content = self.files[at].versions.last().cloned().unwrap_or_default();
        let handle = self.open(WRITER, self.files[at].inode, WRITES)?;
        for slot in [0, (content.len() as u64 / SLOT_BYTES).saturating_sub(1)] {
            self.write(handle, slot..slot + 1, &mut content)?;
        }
        self.close(at, handle, content)
    }

    /// Overwrites a file that the reader has open, often enough for a turn. The next read must see the last write.
    fn write_beside_reader(&mut self, at: usize) -> Result<(), String> {
        let inode = self.files[at].inode;
        let mut content = self.files[at].versions.last().cloned().unwrap_or_default();
        let name = self.files[at].names[self.files[at].names.len() - 1].clone();
        self.ask(READER, Call::Lookup { parent: self.directory, name })?;
        let reader = self.open(READER, inode, OpenMode::default())?;
        let handle = self.open(WRITER, inode, WRITES)?;
        for _ in 0..5 {
            self.write(handle, 0..1, &mut content)?;
        }
        let reply = self.ask(READER, Call::read(reader, 0, content.len() as u32))?;
        if !matches!(reply, Reply::Data(data) if data.pieces.concat() == content) {
            return Err(format!("a reader of {inode} has missed a write"));
        }
        self.release(READER, reader)?;
        self.close(at, handle, content)
    }

    /// Gives a file a new name, by a rename or a link.
    fn name(&mut self, at: usize) -> Result<(), String> {
        let (parent, name, file) = (self.directory, self.new_name(), &self.files[at]);
        let call = if self.sim.prng.chance(1, 4) {
            Call::Link { inode: file.inode, parent, name: name.clone() }
        } else {
            let (from_name, to_name) = (file.names[file.names.len() - 1].clone(), name.clone());
            Call::Rename { from_parent: parent, from_name, to_parent: parent, to_name, mode: RenameMode::Replace }
        };
        self.files[at].names.push(name);
        self.ask(WRITER, call).map(drop)
    }

    fn act(&mut self, has_reader: bool) -> Result<(), String> {
        let Some(last) = self.files.len().checked_sub(1) else { return self.create() };
        let at = if self.sim.prng.chance(1, 2) { last } else { self.sim.prng.between(0, last as u64) as usize };
        match self.sim.prng.below(20) {
            0..3 => self.change(at, true)?,
            3..6 => self.change(at, false)?,
            6..8 => self.name(at)?,
            8 => {
                self.ask(WRITER, Call::Fsync { inode: InodeId::ROOT, handle: None, data_only: false })?;
                self.files.iter_mut().for_each(|file| file.is_synced = true);
            }
            9 if has_reader => {
                let (parent, name) = (self.directory, self.files[at].names[0].clone());
                _ = self.try_ask(READER, Call::Lookup { parent, name })?;
            }
            10..13 => self.patch(at)?,
            13 if has_reader => self.write_beside_reader(at)?,
            _ => self.create()?,
        }
        self.pause()
    }

    fn die(&mut self) -> Result<(), String> {
        let actor = self.sim.clients[WRITER].actor;
        let session = self.sim.session_of(WRITER).ok_or("the writer has no session")?;
        self.sim.fence_client(WRITER);
        self.sim.ask_as_admin(ShardId::VOLUMES, Request::EndSession { session });
        self.sim.crash_actor(actor, Loss::Process);
        self.sim.world.schedule_fault(self.sim.world.now() + Duration::from_secs(1), Fault::Restart(actor));
        self.sim.advance(Duration::from_secs(2))
    }

    /// The content that the reader finds under a name.
    fn read(&mut self, name: FileName) -> Result<Option<Vec<u8>>, String> {
        let inode = match self.try_ask(READER, Call::Lookup { parent: self.directory, name })? {
            Ok(Reply::Attributes(attributes)) => attributes.inode,
            Err(ClientError::Namespace(NamespaceError::NotFound)) => return Ok(None),
            other => return Err(format!("a lookup returned {other:?}")),
        };
        let handle = self.open(READER, inode, OpenMode::default())?;
        let reply = self.ask(READER, Call::read(handle, 0, (REGION * SLOT_BYTES) as u32))?;
        self.release(READER, handle)?;
        match reply {
            Reply::Data(data) => Ok(Some(data.into_bytes().to_vec())),
            other => Err(format!("a read returned {other:?}")),
        }
    }

    fn check(&mut self) -> Result<(), String> {
        let mut absent = None;
        for Written { inode, names, versions, is_synced } in std::mem::take(&mut self.files) {
            let mut exists = false;
            for name in names {
                let Some(content) = self.read(name)? else { continue };
                if !versions.contains(&content) {
                    let sizes: Vec<usize> = versions.iter().map(Vec::len).collect();
                    return Err(format!("{inode} has {} bytes that no close saw; it had {sizes:?}", content.len()));
                }
                exists = true;
            }
            match (exists, absent) {
                (true, Some(earlier)) => return Err(format!("{inode} has survived, but not the earlier {earlier}")),
                (false, _) if is_synced => return Err(format!("{inode} is lost after a sync")),
                (false, None) => absent = Some(inode),
                (true, None) | (false, Some(_)) => {}
            }
        }
        Ok(())
    }
}

/// Runs the scenario, followed by the audit and all checks. With an odd seed, the reader is mounted from the start.
///
/// # Errors
/// [`Failure`]: a file has content that the promise rules out, a call failed or hung, or a check has failed.
pub fn run_host_death(seed: u64) -> Result<Outcome, Failure> {
    run_told(seed, OVER_BY, |sim| {
        let has_reader = seed % 2 == 1;
        sim.clients[WRITER].tune = |config| Config { async_ops_max: 100, request_bytes: REQUEST_BYTES, ..config };
        sim.come_to_stay(WRITER)?;
        if has_reader {
            sim.come_to_stay(READER)?;
        }
        let mut scenario = Scenario { sim, directory: InodeId::ROOT, files: Vec::new(), names: 0 };
        let name = scenario.new_name();
        let Reply::Created { attributes, .. } = scenario.ask(WRITER, make(InodeId::ROOT, name, NewNode::Directory))?
        else {
            return Err("no directory was made".into());
        };
        scenario.directory = attributes.inode;
        for _ in 0..scenario.sim.prng.between(5, 30) {
            scenario.act(has_reader)?;
        }
        let longest_us = *scenario.sim.prng.pick(&[1, 20_000, 60_000, 1_200_000]);
        let delay = Duration::from_micros(scenario.sim.prng.below(longest_us));
        scenario.sim.advance(delay)?;
        scenario.die()?;
        if !has_reader {
            scenario.sim.come_to_stay(READER)?;
        }
        scenario.check()
    })
}
