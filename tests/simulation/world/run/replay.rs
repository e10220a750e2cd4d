//! A host changes a tree without a sync, is cut off, and is fenced because another host reads that tree. When it is back
//! it replays every change that had returned. The seed selects when and how it is cut off, whether it had the volume to
//! itself, and what disturbs the replay.

use super::crossing::run_told;
use super::outage::{expect, name};
use super::{Failure, Outcome, Sim};
use crate::blocks::{REGION, SLOT_BYTES, fill, offset_of};
use holdfast_client_core::{Call, ClientError, HandleId, OpenMode, Reply};
use holdfast_sim::Actor;
use holdfast_types::{FileName, InodeId, SessionId};
use holdfast_wire::namespace::{Mutation, NewNode, RenameMode, SetAttributes};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// Deadline for the whole scenario.
const OVER_BY: Duration = Duration::from_secs(120);
/// A call that has not returned after this long, on a host that is cut off, waits for the cluster.
const LOCAL_WITHIN: Duration = Duration::from_millis(20);
/// A mutation that has left its host is applied within this time, including the recall of the reader's leases.
const APPLIED_WITHIN: Duration = Duration::from_millis(100);
const ABSENT: usize = 0;
const READER: usize = 1;

/// What happens while the host comes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disturbance {
    None,
    WorkerDies,
    /// It is cut off and fenced once more.
    SecondFence,
    /// The reader changes a file that the replay writes.
    Conflict,
}

/// The number of seeds that cover every combination of `Disturbance` and the way in which the host is cut off.
pub const REPLAYS: u64 = 12;

/// A directory, as the absent host's programs know it.
struct Tree {
    directory: InodeId,
    /// The content of each file. That of a file which is being changed by an unanswered call is `None`.
    files: BTreeMap<FileName, Option<Vec<u8>>>,
}

/// The workload has stopped at a call that waits for the cluster.
struct Waiting(usize);

fn create(parent: InodeId, text: &str, node: NewNode) -> Call {
    let open = (node == NewNode::File).then(|| OpenMode { write: true, may_exist: true, ..OpenMode::default() });
    Call::Create { parent, name: name(text), node, mode: 0o755, umask: 0, uid: 0, gid: 0, exclusive: true, open }
}

impl Sim {
    /// Makes a call on the absent host that changes the files `names`, unless it has to wait.
    fn change(&mut self, tree: &mut Tree, names: &[&str], call: Call) -> Result<Result<Reply, Waiting>, String> {
        let record = self.launch(ABSENT, call);
        if self.is_out_of_touch(ABSENT) {
            if self.record.calls[record].returned.is_none() {
                self.advance(LOCAL_WITHIN)?;
            }
            if self.record.calls[record].returned.is_none() {
                tree.files.extend(names.iter().map(|text| (name(text), None)));
                return Ok(Err(Waiting(record)));
            }
        }
        self.result_of(record)?.map(Ok).map_err(|error| format!("{:?}: {error}", self.record.calls[record].call))
    }

    fn change_slots(
        &mut self,
        tree: &mut Tree,
        (text, handle): (&str, HandleId),
        slots: Range<u64>,
    ) -> Result<Option<Waiting>, String> {
        let (offset, data) = (offset_of(slots.start), fill(self.record.calls.len() as u64 + 1, slots));
        let write = Call::write(handle, offset, data.clone().into());
        let waiting = self.change(tree, &[text], write)?.err();
        if let Some(content) = tree.files.entry(name(text)).or_insert(Some(Vec::new())) {
            let range = offset as usize..offset as usize + data.len();
            content.resize(content.len().max(range.end), 0);
            content[range].copy_from_slice(&data);
        }
        Ok(waiting)
    }

    /// One round of the workload: publishes a new file, overwrites and extends the open log, and removes a file.
    fn change_tree(&mut self, tree: &mut Tree, log: HandleId, round: u64) -> Result<Option<Waiting>, String> {
        let (parent, temporary, published) = (tree.directory, format!("new{round}"), format!("file{}", round % 3));
        let handle = match self.change(tree, &[&temporary], create(parent, &temporary, NewNode::File))? {
            Ok(Reply::Created { handle: Some(handle), .. }) => handle,
            Ok(other) => return Err(format!("nothing was created: {other:?}")),
            Err(waiting) => return Ok(Some(waiting)),
        };
        let writes = [
            ((temporary.as_str(), handle), 0..1 + round),
            (("log", log), 0..1),
            (("log", log), 1 + 2 * round..3 + 2 * round),
        ];
        for (file, slots) in writes {
            if let Some(waiting) = self.change_slots(tree, file, slots)? {
                return Ok(Some(waiting));
            }
        }
        // Only a file whose content is staged is renamed without the cluster.
        for close in [Call::Flush { handle }, Call::Release { handle }] {
            if let Err(waiting) = self.change(tree, &[], close)? {
                return Ok(Some(waiting));
            }
        }
        let (from_name, to_name) = (name(&temporary), name(&published));
        let (rename, is_kept) = (RenameMode::Replace, round % 4 != 2);
        let last = if is_kept {
            Call::Rename { from_parent: parent, from_name, to_parent: parent, to_name, mode: rename }
        } else {
            Call::Unlink { parent, name: from_name }
        };
        if let Err(waiting) = self.change(tree, &[&temporary, &published], last)? {
            return Ok(Some(waiting));
        }
        let content = tree.files.remove(&name(&temporary)).flatten();
        tree.files.extend(is_kept.then(|| (name(&published), content)));
        Ok(None)
    }

    /// Cuts the absent host off from the metadata servers, or from everything.
    fn cut_off(&mut self, is_total: bool) {
        let absent = self.clients[ABSENT].actor;
        let all = (0..self.director.0).map(Actor).filter(|actor| *actor != absent);
        let servers: Vec<Actor> = self.servers.iter().map(|server| server.actor).collect();
        self.world.network().part(&[absent], &if is_total { all.collect() } else { servers });
    }

    /// What the reader finds in a directory.
    fn read_tree(&mut self, directory: InodeId) -> Result<BTreeMap<FileName, Vec<u8>>, String> {
        let listing = self.must(READER, Call::ReadDirectory { inode: directory, after: 0, limit: 100, plus: true })?;
        let Reply::Directory { entries, .. } = listing else { return Err(format!("no listing: {listing:?}")) };
        let mut found = BTreeMap::new();
        for entry in entries {
            let handle = self.open_file(READER, entry.inode, false)?;
            let read = self.must(READER, Call::read(handle, 0, (REGION * SLOT_BYTES) as u32))?;
            let Reply::Data(data) = read else { return Err(format!("no data: {read:?}")) };
            found.insert(entry.name, data.into_bytes().to_vec());
            self.must(READER, Call::Release { handle })?;
        }
        Ok(found)
    }

    /// Runs until the absent host has a session after `ended`, and then for up to a few round trips.
    fn until_resuming(&mut self, ended: SessionId) -> Result<(), String> {
        let end = self.world.now() + Duration::from_secs(30);
        let is_back = |sim: &Self| {
            let core = sim.clients[ABSENT].mount.as_ref().map(|mount| &mount.core);
            core.is_some_and(|core| core.is_attached() && core.session() != Some(ended))
        };
        while !is_back(self) && self.world.now() < end {
            self.advance(Duration::from_micros(500))?;
        }
        let pause = Duration::from_micros(self.prng.below(4) * self.prng.below(8_000));
        self.advance(pause)
    }

    /// Whether the leader has refused a replay.
    fn was_replay_refused(&self) -> bool {
        let mut regains = self
            .record
            .mutations
            .values()
            .filter(|record| matches!(record.mutation, Mutation::Regain(_) | Mutation::RegainShared(..)));
        regains.any(|record| matches!(record.returned, Some((.., Err(_)))))
    }

    fn replay(&mut self, disturbance: Disturbance) -> Result<(), String> {
        let is_alone = self.seed / REPLAYS % 2 == 1;
        self.come_to_stay(ABSENT)?;
        if !is_alone {
            self.come_to_stay(READER)?;
        }
        let made = self.must(ABSENT, create(InodeId::ROOT, "tree", NewNode::Directory))?;
        let Reply::Created { attributes, .. } = made else { return Err(format!("no directory: {made:?}")) };
        let mut tree = Tree { directory: attributes.inode, files: BTreeMap::new() };
        self.advance(Duration::from_millis(100))?;
        let (log, handle) = self.opening(ABSENT, create(tree.directory, "log", NewNode::File))?;
        self.change_slots(&mut tree, ("log", handle), 0..1)?;
        self.must(ABSENT, Call::SyncAll)?;
        let ended = self.session_of(ABSENT).ok_or("no session")?;

        let (cut_at, mut waiting) = (1 + self.prng.below(3), None);
        for round in 0..7 {
            if round == cut_at && self.seed / 4 % 3 == 2 {
                // The leader applies a batch, and its answer is lost.
                let absent = self.clients[ABSENT].actor;
                for server in 0..self.servers.len() {
                    self.world.network().block(self.servers[server].actor, absent);
                }
            } else if round == cut_at {
                self.cut_off((self.seed / 4).is_multiple_of(3));
            }
            waiting = self.change_tree(&mut tree, handle, round)?;
            if waiting.is_some() {
                break;
            }
            let pause = Duration::from_millis(self.prng.below(20));
            self.advance(pause)?;
        }
        // Data reaches storage if that is in reach, and no size is committed.
        self.advance(Duration::from_millis(1_500))?;
        self.cut_off(true);

        if is_alone {
            self.come_to_stay(READER)?;
        }
        self.read_tree(tree.directory)?;
        let following = self.open_file(READER, log, false)?;
        self.world.network().unblock_all();
        self.disturb(disturbance, (ended, log), tree.directory)?;
        if let Some(Waiting(record)) = waiting {
            match self.result_of(record)? {
                Ok(_) | Err(ClientError::OutcomeUnknown) => {}
                // The refused replay did not create its file.
                Err(_) if self.was_replay_refused() => {}
                Err(error) => return Err(format!("the call that waited: {error}")),
            }
        }
        let mut synced = self.attempt(ABSENT, Call::SyncAll)?;
        if synced == Err(ClientError::OutcomeUnknown) && disturbance == Disturbance::WorkerDies {
            synced = self.attempt(ABSENT, Call::SyncAll)?;
        }
        if self.was_replay_refused() {
            expect("a refused replay", disturbance, Disturbance::Conflict)?;
            // A sync that succeeds nonetheless says that only times were left to commit.
            if synced == Err(ClientError::Dropped) {
                return Ok(());
            }
        }
        expect("the sync after the replay", synced, Ok(Reply::Done))?;
        let mut found = self.read_tree(tree.directory)?;
        for (name, content) in tree.files {
            let found = found.remove(&name);
            if content.is_some() && found != content {
                let lengths = [found, content].map(|bytes| bytes.map(|bytes| bytes.len()));
                return Err(format!("{name:?} differs after the replay; found and written: {lengths:?} bytes"));
            }
        }
        expect("files that were removed", found.into_keys().collect(), Vec::new())?;
        self.must(READER, Call::read(following, 0, (REGION * SLOT_BYTES) as u32)).map(drop)
    }

    fn disturb(
        &mut self,
        disturbance: Disturbance,
        (ended, log): (SessionId, InodeId),
        directory: InodeId,
    ) -> Result<(), String> {
        self.until_resuming(ended)?;
        match disturbance {
            Disturbance::None => {}
            Disturbance::WorkerDies => self.forget_what_was_read(ABSENT),
            Disturbance::SecondFence => {
                self.cut_off(true);
                // A rename that is already on its way could replace a file between the listing and its open.
                self.advance(APPLIED_WITHIN)?;
                self.read_tree(directory)?;
                self.world.network().unblock_all();
            }
            Disturbance::Conflict => {
                let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
                self.must(READER, Call::SetAttributes { inode: log, set })?;
            }
        }
        Ok(())
    }
}

/// Runs the scenario, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: a change was lost, a call had the wrong result or took too long, or a check has failed.
pub fn run_replay(seed: u64) -> Result<Outcome, Failure> {
    let disturbances = [Disturbance::None, Disturbance::WorkerDies, Disturbance::SecondFence, Disturbance::Conflict];
    run_told(seed, OVER_BY, |sim| {
        sim.setup.kills_workers = false;
        sim.replay(disturbances[(seed % 4) as usize])
    })
}
