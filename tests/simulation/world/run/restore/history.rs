//! The random acts before and after a backup, on the cluster and on the model.

use super::model::{File, Member};
use crate::blocks::{REGION, SLOT_BYTES, offset_of};
use crate::names::Look;
use crate::snapshots::image::Node;
use crate::{Sim, draw};
use bytes::Bytes;
use holdfast_client_core::{Call, HandleId, OpenMode, Reply, ZeroMode};
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::prng::Prng;
use holdfast_types::{FileName, InodeId, ShardId, VolumeId};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{NewNode, SetAttributes};
use holdfast_wire::snapshot::{NewSnapshot, SnapshotRequest};
use std::collections::BTreeMap;

/// Beyond this many, the next act is a deletion.
const MEMBERS_MAX: usize = 7;
const FILES_MAX: usize = 6;

pub(super) fn unexpected(what: impl std::fmt::Debug) -> String {
    format!("unexpected answer: {what:?}")
}

/// The cluster with its model.
pub(super) struct History<'a> {
    pub(super) sim: &'a mut Sim,
    pub(super) prng: Prng,
    pub(super) members: BTreeMap<VolumeId, Member>,
    /// The member that the operator has mounted.
    pub(super) mounted: Option<VolumeId>,
}

impl History<'_> {
    pub(super) fn call(&mut self, call: Call) -> Result<Reply, String> {
        let what = format!("{call:?}");
        self.sim.call_now(call)?.map_err(|error| format!("{what:.200}: {error}"))
    }

    pub(super) fn mount(&mut self, id: VolumeId) -> Result<(), String> {
        if self.mounted != Some(id) {
            self.unmount()?;
            let member = &self.members[&id];
            self.sim.mount_member(&member.name, member.source.is_some())?;
            self.mounted = Some(id);
        }
        Ok(())
    }

    pub(super) fn unmount(&mut self) -> Result<(), String> {
        self.mounted.take().map_or(Ok(()), |_| self.call(Call::Unmount).map(drop))
    }

    pub(super) fn open(&mut self, inode: InodeId, write: bool) -> Result<HandleId, String> {
        match self.call(Call::Open { inode, mode: OpenMode { write, ..OpenMode::default() } })? {
            Reply::Opened { handle, .. } => Ok(handle),
            other => Err(unexpected(other)),
        }
    }

    pub(super) fn ask_snapshots(&mut self, request: SnapshotRequest) -> Result<Response, String> {
        let request = Request::Snapshot(Box::new(request));
        self.sim.ask_now(request.route().shard.expect("it names its shard"), request)
    }

    fn pick(&mut self, matches: impl Fn(&Member) -> bool) -> Option<VolumeId> {
        let ids: Vec<VolumeId> = self.members.iter().filter(|(_, member)| matches(member)).map(|(id, _)| *id).collect();
        (!ids.is_empty()).then(|| *self.prng.pick(&ids))
    }

    /// A name that no volume has, but that an earlier one may have had.
    fn volume_name(&self) -> String {
        let is_free = |name: &String| self.members.values().all(|member| member.name != *name);
        (0..).map(|number| format!("v{number}")).find(is_free).expect("some name is free")
    }

    /// Does one random thing.
    pub(super) fn act(&mut self) -> Result<(), String> {
        let Some(volume) = self.pick(|member| member.source.is_none()) else { return self.create_volume() };
        let (is_crowded, snapshot) = (self.members.len() > MEMBERS_MAX, self.pick(|member| member.source.is_some()));
        match (self.prng.below(16), snapshot) {
            (0 | 1, Some(snapshot)) => self.delete(snapshot),
            _ if is_crowded => self.pick(|_| true).map_or(Ok(()), |any| self.delete(any)),
            (2, Some(snapshot)) => self.clone_from(snapshot),
            (3 | 4, Some(snapshot)) => self.roll_back(snapshot),
            (5, _) if self.members.len() > 3 => self.delete(volume),
            (6, _) => self.create_volume(),
            (7..=9, _) => self.take_snapshot(volume),
            _ => self.change_files(volume),
        }
    }

    pub(super) fn create_volume(&mut self) -> Result<(), String> {
        let (name, (limits, open, labels)) = (self.volume_name(), Default::default());
        match self.sim.ask_now(ShardId::CLUSTER, Request::CreateVolume { name: name.clone(), limits, open, labels })? {
            Response::Volume(record) => {
                let member = Member { name, source: None, files: BTreeMap::new(), is_in_backup: false };
                self.members.insert(record.id, member);
                Ok(())
            }
            other => Err(unexpected(other)),
        }
    }

    fn take_snapshot(&mut self, volume: VolumeId) -> Result<(), String> {
        let nonce = self.prng.next_u64();
        let new = NewSnapshot { volume, name: format!("s{nonce:x}"), labels: Default::default(), nonce: nonce.into() };
        match self.ask_snapshots(SnapshotRequest::Create(new))? {
            Response::Snapshots(one) if one.len() == 1 => {
                let (name, files) = (one[0].full_name(), self.members[&volume].files.clone());
                self.members.insert(one[0].id, Member { name, source: Some(volume), files, is_in_backup: false });
                Ok(())
            }
            other => Err(unexpected(other)),
        }
    }

    fn clone_from(&mut self, snapshot: VolumeId) -> Result<(), String> {
        let (name, nonce, (limits, open, labels)) =
            (self.volume_name(), self.prng.next_u64().into(), Default::default());
        match self.ask_snapshots(SnapshotRequest::Clone {
            snapshot,
            name: name.clone(),
            limits,
            open,
            labels,
            nonce,
        })? {
            Response::Volume(record) => {
                let files = self.members[&snapshot].files.clone();
                self.members.insert(record.id, Member { name, source: None, files, is_in_backup: false });
                Ok(())
            }
            other => Err(unexpected(other)),
        }
    }

    fn roll_back(&mut self, snapshot: VolumeId) -> Result<(), String> {
        let Member { source, files, .. } = self.members[&snapshot].clone();
        let Some(volume) = source.and_then(|source| self.members.get_mut(&source)) else { return Ok(()) };
        volume.files = files;
        let name = volume.name.clone();
        self.unmount()?;
        let labels_version = match self.sim.ask_now(ShardId::CLUSTER, Request::DescribeVolume { name })? {
            Response::VolumeFacts(one) if one.len() == 1 => one[0].labels_version,
            other => return Err(unexpected(other)),
        };
        let nonce = self.prng.next_u64().into();
        self.ask_snapshots(SnapshotRequest::Rollback { snapshot, labels_version, nonce }).map(drop)
    }

    /// Deletes a snapshot, or deletes and purges a volume.
    pub(super) fn delete(&mut self, id: VolumeId) -> Result<(), String> {
        self.unmount()?;
        match self.members.remove(&id) {
            Some(Member { source: None, name, .. }) => {
                self.sim.ask_now(ShardId::CLUSTER, Request::DescribeVolume { name: name.clone() })?;
                match self.sim.try_ask_now(ShardId::CLUSTER, Request::DeleteVolume { name, seen: None })? {
                    // The volume existed, so `NoVolume` answers a retry after a lost reply.
                    Ok(_) | Err(MetadataError::NoVolume { .. }) => {}
                    Err(error) => return Err(unexpected(error)),
                }
                self.sim.ask_now(ShardId::CLUSTER, Request::PurgeVolume { volume: id }).map(drop)
            }
            _ => self.ask_snapshots(SnapshotRequest::Delete { snapshot: id }).map(drop),
        }
    }

    pub(super) fn file(&mut self, volume: VolumeId, inode: InodeId) -> &mut File {
        self.members.get_mut(&volume).and_then(|member| member.files.get_mut(&inode)).expect("a file of the model")
    }

    /// Changes some files of a volume, and leaves it mounted.
    pub(super) fn change_files(&mut self, volume: VolumeId) -> Result<(), String> {
        self.mount(volume)?;
        for _ in 0..self.prng.between(2, 8) {
            let files: Vec<InodeId> = self.members[&volume].present().map(|(inode, _)| inode).collect();
            if self.prng.below(FILES_MAX as u64) as usize >= files.len() {
                self.create_file(volume)?;
            } else {
                let inode = *self.prng.pick(&files);
                self.change_file(volume, inode)?;
            }
        }
        self.call(Call::SyncAll).map(drop)
    }

    fn create_file(&mut self, volume: VolumeId) -> Result<(), String> {
        let name = FileName::new(format!("f{:x}", self.prng.next_u64()).as_bytes()).expect("a valid name");
        let call = crate::run::crossing::make(InodeId::ROOT, name.clone(), NewNode::File);
        let Reply::Created { attributes, .. } = self.call(call)? else { return Err("no file was created".into()) };
        let states = vec![Node::new(Look::shown(&attributes))];
        let file = File { name, states, is_removed: false, is_in_backup: false, has_holes: false };
        self.members.get_mut(&volume).expect("a member").files.insert(attributes.inode, file);
        let handle = self.open(attributes.inode, true)?;
        self.write((volume, attributes.inode), handle, 0)?;
        self.call(Call::Release { handle }).map(drop)
    }

    fn change_file(&mut self, volume: VolumeId, inode: InodeId) -> Result<(), String> {
        let (handle, at, size) = (self.open(inode, true)?, (volume, inode), self.file(volume, inode).now().facts.size);
        let (anywhere, within) = (offset_of(draw::run(&mut self.prng).start), self.prng.below(size.min(40_000) + 1));
        match self.prng.below(12) {
            0 => {
                self.truncate(at, 0)?;
                self.write(at, handle, 0)?;
            }
            1 | 2 => {
                // A restore cannot see a cut within the last used block of a file with holes (docs/reference/backup.md).
                let unit = if self.file(volume, inode).has_holes { BLOCK_BYTES } else { 1 };
                self.truncate(at, within / unit * unit)?;
            }
            3 => {
                let more = if self.prng.chance(1, 2) { 10 } else { 9000 };
                self.truncate(at, size + more)?;
            }
            4 => {
                let length = 2 * BLOCK_BYTES;
                self.call(Call::Zero { handle, offset: anywhere, length, mode: ZeroMode::KeepSize })?;
                let file = self.file(volume, inode);
                let length = file.now().bytes(anywhere, length).len();
                file.change(|node| node.write(anywhere, &vec![0; length]));
                file.has_holes = true;
            }
            5 | 6 => {
                self.remove(volume, inode)?;
                if self.prng.chance(1, 2) {
                    self.take_snapshot(volume)?;
                }
            }
            7 => self.write(at, handle, anywhere)?,
            8 | 9 => self.write(at, handle, size)?,
            _ => self.write(at, handle, within)?,
        }
        self.call(Call::Release { handle }).map(drop)
    }

    /// Writes some bytes, none of them zero, as far as the model's window reaches.
    fn write(&mut self, (volume, inode): (VolumeId, InodeId), handle: HandleId, offset: u64) -> Result<(), String> {
        let room = if offset < offset_of(REGION) { (REGION * SLOT_BYTES).saturating_sub(offset) } else { u64::MAX };
        let (length, first) = (self.prng.between(1, 9000).min(room), self.prng.below(255));
        let data: Bytes = (first..first + length).map(|number| (number % 255 + 1) as u8).collect();
        let file = self.file(volume, inode);
        file.has_holes |= offset > file.now().facts.size;
        file.change(|node| node.write(offset, &data));
        self.call(Call::write(handle, offset, data)).map(drop)
    }

    pub(super) fn truncate(&mut self, (volume, inode): (VolumeId, InodeId), size: u64) -> Result<(), String> {
        let file = self.file(volume, inode);
        file.has_holes |= size > file.now().facts.size;
        file.change(|node| node.set_size(size));
        let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
        self.call(Call::SetAttributes { inode, set }).map(drop)
    }

    pub(super) fn remove(&mut self, volume: VolumeId, inode: InodeId) -> Result<(), String> {
        let file = self.file(volume, inode);
        file.is_removed = true;
        let name = file.name.clone();
        self.call(Call::Unlink { parent: InodeId::ROOT, name }).map(drop)
    }
}
