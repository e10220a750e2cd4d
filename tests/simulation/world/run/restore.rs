//! A random history of volumes, snapshots and files, during which the metadata is backed up, lost and restored.
//!
//! * What has not changed since the backup reads as it was.
//! * Any other file has contents that it has had since, or is reported as lost and reads as an error.
//! * All space returns once the snapshots and the files are deleted.

mod history;
mod model;

use super::{Failure, Outcome, PROGRESS_WITHIN, judged};
use crate::Sim;
use crate::names::Look;
use crate::setup::{Flavour, Setup};
use crate::snapshots::image::{Node, windows};
use history::{History, unexpected};
use holdfast_client_core::{Call, ClientError, Reply};
use holdfast_journal::memory::Loss;
use holdfast_metadata_core::{fsck, invariants};
use holdfast_types::prng::Prng;
use holdfast_types::{InodeId, ShardId, VolumeId};
use holdfast_wire::lost_tail::FINDING_PREFIX;
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::namespace::Attributes;
use holdfast_wire::snapshot::SnapshotRequest;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Runs the history of a seed.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_restore(seed: u64) -> Result<Outcome, Failure> {
    // This flavour has no ambushes.
    let setup = Setup { flavour: Flavour::Slow, calls: 0, nodes: 4, directed: true, ..Setup::of(seed, None) };
    judged(Sim::new(seed, setup, 0), |sim| {
        sim.calm();
        sim.hire_operator();
        sim.begin_servers();
        sim.advance(Duration::from_secs(5))?;
        let mut history = History { sim, prng: Prng::new(seed).fork(0x4e57), members: BTreeMap::new(), mounted: None };
        history.acts(14)?;
        for _ in 0..2 {
            history.back_up_and_restore()?;
            history.check_members()?;
            history.acts(4)?;
        }
        history.check_space_returns()
    })
}

/// Collects the findings of a table check.
struct Findings(Vec<String>);

impl fsck::Watch for Findings {
    fn looked_at(&mut self, _: u64, _: u64) -> bool {
        true
    }

    fn found(&mut self, what: String) {
        self.0.push(what);
    }
}

impl History<'_> {
    fn acts(&mut self, count: u64) -> Result<(), String> {
        (0..count).try_for_each(|_| self.act())
    }

    fn back_up_and_restore(&mut self) -> Result<(), String> {
        if self.prng.chance(1, 2) {
            self.unmount()?;
        }
        self.sim.advance(Duration::from_millis(500))?;
        let backup = self.sim.back_up_metadata()?;
        self.members.values_mut().for_each(model::Member::on_backup);
        // Either the views change after the backup, or all nodes lose power with the metadata servers.
        let mut nodes: Vec<_> = self.sim.nodes.iter().map(|node| node.actor).collect();
        if self.prng.chance(1, 2) {
            nodes = vec![*self.prng.pick(&nodes)];
            self.sim.crash_actor(nodes[0], Loss::Process);
        }
        let count = self.prng.between(4, 14);
        self.acts(count)?;
        self.unmount()?;
        self.sim.advance(Duration::from_millis(self.prng.between(500, 2000)))?;
        self.sim.lose_metadata();
        for node in nodes {
            self.sim.crash_actor(node, Loss::Power);
            self.sim.restart_actor(node);
        }
        self.sim.restore_metadata(&backup)?;
        self.members.retain(|_, member| member.is_in_backup);
        self.members.values_mut().for_each(model::Member::on_restore);
        self.until(|sim| sim.degraded())
    }

    /// Runs until nothing is left to wait for.
    fn until(&mut self, left: impl Fn(&Sim) -> Option<String>) -> Result<(), String> {
        self.sim.advance_while(PROGRESS_WITHIN, Duration::from_millis(200), left)
    }

    /// The files that `fsck` reports as lost. It must find nothing else.
    fn reported(&self) -> Result<Vec<String>, String> {
        let (tables, mut findings) = (&self.sim.servers[0].tables, Findings(Vec::new()));
        fsck::check_volumes(&tables[1], &mut findings)?;
        let (lost, mut wrong): (_, Vec<_>) = findings.0.into_iter().partition(|what| what.starts_with(FINDING_PREFIX));
        wrong.extend(invariants::check(ShardId::CLUSTER, &tables[0])?);
        wrong.extend(invariants::check(ShardId::VOLUMES, &tables[1])?);
        wrong.pop().map_or(Ok(lost), Err)
    }

    /// Reads every volume and snapshot that is listed.
    fn check_members(&mut self) -> Result<(), String> {
        let Response::Snapshots(snapshots) =
            self.ask_snapshots(SnapshotRequest::List { volume: None, name: None, after: VolumeId(0) })?
        else {
            return Err("the snapshots are not listed".into());
        };
        if let Some(back) = snapshots.iter().find(|snapshot| !self.members.contains_key(&snapshot.id)) {
            return Err(format!("{} is back, although its chunks were released", back.full_name()));
        }
        let Response::Volumes(volumes) = self.sim.ask_now(ShardId::CLUSTER, Request::ListVolumes)? else {
            return Err("the volumes are not listed".into());
        };
        for purged in volumes.into_iter().filter(|volume| volume.name != crate::VOLUME) {
            if !self.members.contains_key(&purged.id) {
                self.check_purged(purged.id, purged.name)?;
            }
        }
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.check_member(id).map_err(|reason| format!("{} ({id}): {reason}", self.members[&id].name))?;
        }
        Ok(())
    }

    /// A purged volume that never had a snapshot is back with its names. None of its bytes may be readable.
    fn check_purged(&mut self, id: VolumeId, name: String) -> Result<(), String> {
        let member = model::Member { name, source: None, files: BTreeMap::new(), is_in_backup: true };
        self.members.insert(id, member);
        for file in self.list(id)? {
            if self.read(&file)?.is_some() && file.allocation().bytes(file.size) > 0 {
                return Err(format!("{} of the purged volume {id} reads without an error", file.inode));
            }
        }
        self.delete(id)
    }

    /// Compares a member with the model, and then heals its lost files.
    fn check_member(&mut self, id: VolumeId) -> Result<(), String> {
        let (listed, reported, member) = (self.list(id)?, self.reported()?, self.members[&id].clone());
        let inodes: BTreeSet<InodeId> = listed.iter().map(|file| file.inode).collect();
        if !inodes.iter().eq(member.files.keys()) {
            return Err(format!("it has {inodes:?}, not {:?}", member.files.keys()));
        }
        for attributes in listed {
            let (inode, file) = (attributes.inode, &member.files[&attributes.inode]);
            let place = format!("{FINDING_PREFIX}{}:/{}: ", member.name, file.name.as_bytes().escape_ascii());
            let (found, is_reported) = (self.read(&attributes)?, reported.iter().any(|what| what.starts_with(&place)));
            match &found {
                Some(found) if file.has_had(found) && !is_reported => {}
                None if file.is_changed() && is_reported => {}
                _ => {
                    let sizes: Vec<u64> = file.states.iter().map(|state| state.facts.size).collect();
                    let (is_read, is_removed) = (found.is_some(), file.is_removed);
                    return Err(format!(
                        "{attributes:?} is read: {is_read}, reported: {is_reported}; it had {sizes:?} bytes, removed: {is_removed}"
                    ));
                }
            }
            let is_lost = found.is_none();
            let file = self.file(id, inode);
            (file.states, file.is_removed) = (vec![found.unwrap_or_else(|| file.now().clone())], false);
            file.has_holes |= attributes.sparse;
            if is_lost {
                self.truncate((id, inode), 0)?;
            }
        }
        Ok(())
    }

    /// Mounts a member, and lists its files.
    fn list(&mut self, id: VolumeId) -> Result<Vec<Attributes>, String> {
        self.mount(id)?;
        match self.call(Call::ReadDirectory { inode: InodeId::ROOT, after: 0, limit: 100, plus: true })? {
            Reply::Directory { entries, end: true, .. } => {
                Ok(entries.into_iter().filter_map(|entry| Some(*entry.attributes?)).collect())
            }
            other => Err(unexpected(other)),
        }
    }

    /// Reads a file. `None` if that fails with `EIO`.
    fn read(&mut self, file: &Attributes) -> Result<Option<Node>, String> {
        let (handle, mut node, mut is_lost) = (self.open(file.inode, false)?, Node::new(Look::shown(file)), false);
        node.facts.size = file.size;
        for (data, window) in node.data.iter_mut().zip(windows(file.size)) {
            let call = Call::read(handle, window.start, (window.end - window.start) as u32);
            match self.sim.call_now(call)? {
                Ok(Reply::Data(read)) => *data = read.into_bytes().into(),
                Err(ClientError::Damaged) => is_lost = true,
                other => return Err(unexpected(other)),
            }
        }
        self.call(Call::Release { handle })?;
        Ok((!is_lost).then_some(node))
    }

    /// Deletes the snapshots and the files, but no volume, whose purge would hide a leak.
    fn check_space_returns(&mut self) -> Result<(), String> {
        for (id, member) in self.members.clone() {
            if member.source.is_some() {
                self.delete(id)?;
                continue;
            }
            self.mount(id)?;
            member.present().try_for_each(|(inode, _)| self.remove(id, inode))?;
        }
        self.unmount()?;
        self.until(|sim| {
            sim.stored_chunks().find(|chunk| chunk.length > 0).map(|chunk| format!("{} is still stored", chunk.chunk))
        })?;
        self.reported()?.pop().map_or(Ok(()), Err)
    }
}
