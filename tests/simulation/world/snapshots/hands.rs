//! The operator's single acts: an administrator's requests, and reading or changing a member through a mount.

mod browsing;
mod sweep;

use super::album::{Album, Content, Lost, Member, Taken};
use super::image::{Image, Node, windows};
use super::port::{Got, Port, Want};
use crate::blocks::{SLOT_BYTES, fill, offset_of};
use crate::names::Look;
use crate::slots::{slot_of, slots_of};
use crate::{Sim, VOLUME, draw};
use bytes::Bytes;
use holdfast_client_core::{Call, ClientError, HandleId, OpenMode, Reply, ZeroMode};
use holdfast_sim::Actor;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::prng::Prng;
use holdfast_types::shards::SHARDS_MAX;
use holdfast_types::shards::next_server;
use holdfast_types::{FileName, InodeId, ShardId, VolumeId};
use holdfast_wire::chunk::ChunkRequest;
use holdfast_wire::metadata::{Envelope, MetadataError, Request, Response};
use holdfast_wire::namespace::{Attributes, FileKind, NewNode, XattrMode};
use holdfast_wire::snapshot::{NewGroup, NewSnapshot, SnapshotRequest};
use holdfast_wire::volume::{VolumeFacts, VolumeRecord};
use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// A request with this many attempts is named if the run fails.
const LONG_WAIT_ATTEMPTS: u64 = 30;

/// Why work on a mount has stopped.
#[derive(Debug)]
enum Stop {
    /// The faults have cost the mount its session, and perhaps its unflushed changes.
    SessionLost,
    /// A call has met a lost block.
    BlockLost,
    /// A call has failed for a reason that the life has brought about.
    Excused,
    Wrong(String),
}

pub(crate) fn unexpected(what: impl Debug) -> String {
    format!("unexpected answer: {what:?}")
}

/// A task's means. Only one task at a time may use the mount.
pub(crate) struct Hands {
    pub(crate) prng: Prng,
    /// While this is set, it mounts as a mover of this attempt.
    pub(crate) attempt: Option<u64>,
    port: Port,
    album: Rc<RefCell<Album>>,
    leaders: [usize; SHARDS_MAX as usize + 1],
}

impl Hands {
    pub(super) fn new(port: Port, album: Rc<RefCell<Album>>, prng: Prng) -> Self {
        Self { prng, attempt: None, port, album, leaders: Default::default() }
    }

    pub(crate) fn album(&self) -> RefMut<'_, Album> {
        self.album.borrow_mut()
    }

    pub(crate) async fn sleep(&mut self, ms_min: u64, ms_max: u64) {
        let delay = Duration::from_millis(self.prng.between(ms_min, ms_max));
        self.port.want(Want::Sleep(delay)).await;
    }

    pub(crate) async fn fence_the_dead(&self) {
        self.with(Sim::fence_the_dead).await;
    }

    /// Looks at the simulator, or changes it.
    pub(crate) async fn with<T: 'static>(&self, act: impl FnOnce(&mut Sim) -> T + 'static) -> T {
        let result = Rc::new(Cell::new(None));
        let slot = result.clone();
        self.port.want(Want::Act(Box::new(move |sim| slot.set(Some(act(sim)))))).await;
        result.take().expect("the simulator has acted")
    }

    async fn order(&self) -> u64 {
        if let Got::Order(order) = self.port.want(Want::Order).await { order } else { unreachable!("an order") }
    }

    /// The slot of a metadata server, which may be off.
    pub(crate) fn any_slot(&mut self) -> usize {
        let slots = self.album().slots;
        self.prng.below(slots) as usize
    }

    pub(crate) fn draw_name(&mut self) -> String {
        format!("m{:x}", self.prng.next_u64())
    }

    // ---- administration ----

    /// Sends a request until its answer is final. The service may take a while to learn of an unmount.
    pub(crate) async fn ask(&mut self, shard: ShardId, request: Request) -> Result<Response, MetadataError> {
        self.try_ask(shard, request, u64::MAX).await.expect("a run ends before its attempts do")
    }

    /// As [`Self::ask`], for a request to shard 0 that must succeed.
    pub(crate) async fn command(&mut self, request: Request) -> Result<Response, String> {
        self.ask(ShardId::CLUSTER, request.clone()).await.map_err(|error| format!("{request:?}: {error}"))
    }

    /// As [`Self::ask`]. Returns `None` if no answer is final.
    pub(crate) async fn try_ask(
        &mut self,
        shard: ShardId,
        request: Request,
        attempts: u64,
    ) -> Option<Result<Response, MetadataError>> {
        let slot = shard.0 as usize;
        for attempt in 0..attempts {
            if attempt == LONG_WAIT_ATTEMPTS {
                self.album().awaited = format!("{request:?}");
            }
            let (server, envelope) = (self.leaders[slot], Box::new(Envelope::outside(shard, request.clone())));
            match self.port.want(Want::Ask { server, envelope }).await {
                Got::Answer(Err(MetadataError::NotLeader { hint: Some(hint) })) => {
                    self.leaders[slot] = slot_of(hint);
                }
                Got::Answer(Err(MetadataError::Busy { .. })) => self.sleep(100, 500).await,
                Got::Answer(Err(
                    MetadataError::NotLeader { .. } | MetadataError::Unavailable { .. } | MetadataError::Backpressure,
                ))
                | Got::Nothing => self.leaders[slot] = self.next_slot(shard, server),
                Got::Answer(result) => return Some(result.inspect(|_| self.album().issued.count(&request))),
                Got::Order(_) | Got::Reply(_) | Got::Done => unreachable!("an answer"),
            }
            self.sleep(1, 30).await;
        }
        None
    }

    /// The slot after `asked` whose server may lead a shard.
    fn next_slot(&self, shard: ShardId, asked: usize) -> usize {
        let slots = if shard == ShardId::CLUSTER { 0..self.album().slots as usize } else { slots_of(shard) };
        slots.start + next_server(asked, slots.len())
    }

    /// Sends a change to a storage node, once. Returns whether it is done.
    pub(crate) async fn change_chunk(&self, node: usize, request: ChunkRequest, payload: Bytes) -> bool {
        matches!(self.port.want(Want::Chunk { node, request: Box::new(request), payload }).await, Got::Done)
    }

    pub(crate) async fn describe(&mut self, name: &str) -> Result<VolumeFacts, String> {
        match self.command(Request::DescribeVolume { name: name.into() }).await? {
            Response::VolumeFacts(mut one) if one.len() == 1 => Ok(one.remove(0)),
            other => Err(unexpected(other)),
        }
    }

    pub(crate) async fn ask_snapshots(&mut self, request: SnapshotRequest) -> Result<Response, MetadataError> {
        let request = Request::Snapshot(Box::new(request));
        self.ask(request.route().shard.expect("it names its shard"), request).await
    }

    /// Takes a snapshot. Returns `None` if the service has given up.
    pub(crate) async fn take(&mut self, volume: VolumeId, content: Content) -> Result<Option<Member>, String> {
        let (name, nonce) = (self.draw_name(), self.prng.next_u64().into());
        let new = NewSnapshot { volume, name, labels: Default::default(), nonce };
        match self.ask_snapshots(SnapshotRequest::Create(new)).await {
            Ok(Response::Snapshots(one)) if one.len() == 1 => {
                self.album().excuses.inherit(volume, one[0].id);
                Ok(Some(Member { id: one[0].id, name: one[0].full_name(), source: Some(volume), content }))
            }
            Err(MetadataError::SnapshotFailed { .. }) => {
                self.album().counts.failed += 1;
                Ok(None)
            }
            other => Err(unexpected(other)),
        }
    }

    /// Takes a snapshot of each volume at one instant. Returns `None` if the service has given up, or lacks the level.
    pub(crate) async fn take_group(&mut self, of: &[Member], name: String) -> Result<Option<Vec<Member>>, String> {
        let volumes = of.iter().map(|volume| volume.id).collect();
        let new = NewGroup { volumes, name, labels: Default::default(), nonce: self.prng.next_u64().into() };
        let answer = match self.ask_snapshots(SnapshotRequest::CheckGroup(new.clone())).await {
            Ok(_) => self.ask_snapshots(SnapshotRequest::CreateGroup(new)).await,
            refused => refused,
        };
        match answer {
            Ok(Response::Snapshots(taken)) => {
                let members = taken.iter().map(|one| {
                    self.album().excuses.inherit(one.source, one.id);
                    let volume = of.iter().find(|volume| volume.id == one.source).expect("a volume of the group");
                    Member {
                        id: one.id,
                        name: one.full_name(),
                        source: Some(volume.id),
                        content: volume.content.clone(),
                    }
                });
                Ok(Some(members.collect()))
            }
            Err(MetadataError::SnapshotFailed { .. }) => {
                self.album().counts.failed += 1;
                Ok(None)
            }
            other => Err(unexpected(other)),
        }
    }

    /// Takes a snapshot of the clients' volume.
    pub(crate) async fn take_main(&mut self) -> Result<Option<Member>, String> {
        let volume = self.album().volume;
        let Some(volume) = volume else { return Ok(None) };
        let began = self.order().await;
        let Some(member) = self.take(volume, Content::default()).await? else { return Ok(None) };
        let taken = Taken { id: member.id, between: (began, self.order().await), content: member.content.clone() };
        self.album().taken.push(taken);
        self.album().add(member.clone());
        Ok(Some(member))
    }

    pub(crate) async fn clone_from(&mut self, snapshot: &Member) -> Result<Member, String> {
        let (name, nonce, (limits, open, labels)) = (self.draw_name(), self.prng.next_u64().into(), Default::default());
        let request = SnapshotRequest::Clone { snapshot: snapshot.id, name: name.clone(), limits, open, labels, nonce };
        match self.ask_snapshots(request).await {
            Ok(Response::Volume(record)) => {
                self.album().excuses.inherit(snapshot.id, record.id);
                let member = Member { id: record.id, name, source: None, content: snapshot.content.clone() };
                self.album().add(member.clone());
                Ok(member)
            }
            other => Err(unexpected(other)),
        }
    }

    /// Rolls a snapshot's volume back. That makes the clients' volume a member.
    pub(crate) async fn roll_back(&mut self, snapshot: &Member) -> Result<Member, String> {
        let volume = snapshot.source.and_then(|source| self.album().members.get(&source).cloned());
        let name = volume.map_or(VOLUME.into(), |volume| volume.name);
        let facts = self.describe(&name).await?;
        let (labels_version, nonce) = (facts.labels_version, self.prng.next_u64().into());
        let request = SnapshotRequest::Rollback { snapshot: snapshot.id, labels_version, nonce };
        self.ask_snapshots(request).await.map_err(unexpected)?;
        let member = Member { id: facts.record.id, name, source: None, content: snapshot.content.clone() };
        self.album().add(member.clone());
        self.album().counts.rollbacks += 1;
        Ok(member)
    }

    /// Deletes a snapshot, or deletes and purges a volume.
    pub(crate) async fn delete(&mut self, id: VolumeId, volume: Option<String>) -> Result<(), String> {
        self.album().members.remove(&id);
        self.album().counts.deleted += 1;
        let Some(name) = volume else {
            return self.ask_snapshots(SnapshotRequest::Delete { snapshot: id }).await.map(drop).map_err(unexpected);
        };
        match self.ask(ShardId::CLUSTER, Request::DeleteVolume { name, seen: None }).await {
            // An earlier attempt may have succeeded.
            Ok(_) | Err(MetadataError::NoVolume { .. }) => {}
            other => return Err(unexpected(other)),
        }
        self.ask(ShardId::CLUSTER, Request::PurgeVolume { volume: id }).await.map(drop).map_err(unexpected)
    }

    // ---- mounts ----

    async fn on_mount(&self, want: Want) -> Result<Reply, Stop> {
        match self.port.want(want).await {
            Got::Reply(Ok(reply)) => Ok(reply),
            Got::Reply(Err(ClientError::SessionOver { .. } | ClientError::Dropped | ClientError::OutcomeUnknown)) => {
                Err(Stop::SessionLost)
            }
            Got::Reply(Err(ClientError::Damaged)) => Err(Stop::BlockLost),
            Got::Reply(Err(error)) if self.album().excuses.covers(&error) => Err(Stop::Excused),
            Got::Reply(Err(error)) => Err(Stop::Wrong(unexpected(error))),
            Got::Nothing | Got::Order(_) | Got::Answer(_) | Got::Done => unreachable!("a reply"),
        }
    }

    async fn call(&self, call: Call) -> Result<Reply, Stop> {
        self.on_mount(Want::Call(call.clone())).await.map_err(|stop| match stop {
            Stop::Wrong(reason) => Stop::Wrong(format!("{:.200}: {reason}", format!("{call:?}"))),
            other => other,
        })
    }

    /// Makes a call that must succeed on the mount of another host. The task stays on that host.
    pub(crate) async fn call_on(&self, host: Actor, call: Call) -> Result<Reply, String> {
        self.port.want(Want::Host(host)).await;
        self.call(call).await.map_err(unexpected)
    }

    /// Mounts a volume on another host, likewise.
    pub(crate) async fn mount_on(&self, host: Actor, volume: &Member) -> Result<(), String> {
        self.port.want(Want::Host(host)).await;
        self.mount(volume, false).await.map(drop).map_err(unexpected)
    }

    async fn open(&self, inode: InodeId, write: bool) -> Result<HandleId, Stop> {
        match self.call(Call::Open { inode, mode: OpenMode { write, ..OpenMode::default() } }).await? {
            Reply::Opened { handle, .. } => Ok(handle),
            other => Err(Stop::Wrong(unexpected(other))),
        }
    }

    /// Mounts a member and compares all of it with what it must contain. Then makes `changes` changes to a volume.
    pub(crate) async fn visit(&mut self, member: &Member, changes: u64) -> Result<(), String> {
        let result = self.stay(member, changes).await;
        if let Err(Stop::Wrong(reason)) = result.and(self.call(Call::Unmount).await) {
            return Err(format!("{} ({}): {reason}", member.name, member.id));
        }
        Ok(())
    }

    async fn mount(&self, member: &Member, read_only: bool) -> Result<(VolumeRecord, Attributes), Stop> {
        let reply = self.on_mount(Want::Mount { name: member.name.clone(), read_only, attempt: self.attempt }).await?;
        let Reply::Mounted { volume, root, .. } = reply else { unreachable!("the reply to a mount") };
        self.album().excuses.mounted = Some(volume.clone());
        Ok((volume, root))
    }

    async fn stay(&mut self, member: &Member, changes: u64) -> Result<(), Stop> {
        let (_, root) = self.mount(member, changes == 0).await?;
        let (mut image, mut lost) = self.read_tree(root).await?;
        if self.album().excuses.has_unmarked_losses() {
            lost = image.files().map(|(inode, _)| Lost::whole(inode)).collect();
        }
        self.album().counts.reread += u64::from(member.content.get().is_some());
        member.content.check(&mut image, &lost).map_err(Stop::Wrong)?;
        if changes == 0 {
            return Ok(());
        }
        // It is settled only if every call succeeds and the session survives.
        let (content, is_known) = (Content::with_files_of(&image), member.content.get().is_some());
        self.album().add(Member { content: content.clone(), ..member.clone() });
        for inode in lost.iter().filter(|_| !is_known).map(|lost| lost.inode).collect::<BTreeSet<_>>() {
            // The model does not know its contents.
            self.touch(member, &content, inode);
            self.call(unlink(&mut image, inode)).await?;
        }
        let (mut halfway, snapshot_after) = (None, self.prng.below(2 * changes));
        for change in 0..changes {
            let files: Vec<InodeId> = image.files().map(|(inode, _)| inode).collect();
            let mut orphan = None;
            if files.is_empty() || self.prng.chance(1, 8) {
                self.create(&mut image).await?;
            } else {
                let inode = *self.prng.pick(&files);
                self.touch(member, &content, inode);
                orphan = self.change(&mut image, inode).await?;
            }
            if change == snapshot_after && self.attempt.is_none() {
                let (content, _) = halfway.insert((content.unsettled(), image.clone()));
                let snapshot = self.take(member.id, content.clone()).await.map_err(Stop::Wrong)?;
                snapshot.into_iter().for_each(|snapshot| self.album().add(snapshot));
            }
            if let Some(handle) = orphan {
                self.call(Call::Release { handle }).await?;
            }
        }
        self.call(Call::SyncAll).await?;
        halfway.into_iter().for_each(|(content, image)| content.settle(image));
        content.settle(image);
        self.album().counts.clones_changed += 1;
        Ok(())
    }

    /// Notes that a file is about to change.
    fn touch(&self, volume: &Member, content: &Content, inode: InodeId) {
        content.doubt(inode);
        self.album().changed.insert((volume.id, inode));
    }

    /// Reads the mounted tree. Also returns the bytes that rot or a restore has lost.
    async fn read_tree(&self, root: Attributes) -> Result<(Image, Vec<Lost>), Stop> {
        let (mut image, mut left, mut lost) = (Image::default(), vec![root], Vec::new());
        while let Some(attributes) = left.pop() {
            let (inode, mut node) = (attributes.inode, Node::new(Look::shown(&attributes)));
            let mut after = (attributes.kind == FileKind::Directory).then_some(0);
            while let Some(cookie) = after.take()
                && let Reply::Directory { entries, end, .. } =
                    self.call(Call::ReadDirectory { inode, after: cookie, limit: 8, plus: true }).await?
            {
                after = entries.last().filter(|_| !end).map(|last| last.cookie);
                node.facts.entries.extend(entries.iter().map(|entry| (entry.name.clone(), entry.inode)));
                left.extend(entries.into_iter().filter_map(|entry| Some(*entry.attributes?)));
            }
            match attributes.kind {
                FileKind::File => lost.extend(self.read_file(&attributes, &mut node).await?),
                FileKind::Symlink => node.facts.target = self.bytes(Call::ReadLink { inode }).await?,
                _ => {}
            }
            if let Reply::Names(names) = self.call(Call::ListXattrs { inode }).await? {
                for name in names {
                    node.facts.xattrs.insert(name.clone(), self.bytes(Call::GetXattr { inode, name }).await?);
                }
            }
            image.0.insert(inode, node);
        }
        Ok((image, lost))
    }

    /// Returns the bytes that are lost. `node` has zeros in their place.
    async fn read_file(&self, attributes: &Attributes, node: &mut Node) -> Result<Vec<Lost>, Stop> {
        let (inode, mut lost) = (attributes.inode, Vec::new());
        let handle = self.open(inode, false).await?;
        node.set_size(attributes.size);
        let mut left: Vec<_> = windows(self.readable_end(attributes)).into_iter().rev().collect();
        while let Some(bytes) = left.pop() {
            let (offset, length) = (bytes.start, (bytes.end - bytes.start) as u32);
            let block_end = (offset / BLOCK_BYTES + 1) * BLOCK_BYTES;
            match self.bytes(Call::read(handle, offset, length)).await {
                Ok(data) if data.len() == length as usize => node.write(offset, &data),
                Ok(data) => return Err(Stop::Wrong(format!("{} bytes in {bytes:?} of {attributes:?}", data.len()))),
                Err(Stop::BlockLost) if self.album().excuses.is_lost(inode) => lost.push(Lost::whole(inode)),
                Err(Stop::BlockLost) if block_end < bytes.end => left.extend([block_end..bytes.end, offset..block_end]),
                Err(Stop::BlockLost) => lost.push(self.require_lost(inode, bytes).await?),
                Err(other) => return Err(other),
            }
        }
        self.call(Call::Release { handle }).await.map(|_| lost)
    }

    /// A restore cannot tell blocks that a dead host has counted and never written from blocks that were removed. So it
    /// may report the end of an unchanged file as lost, but the model must then have only zeros there.
    fn readable_end(&self, attributes: &Attributes) -> u64 {
        let excuses = &self.album().excuses;
        let is_unchanged = excuses.has_lost_files() && !excuses.is_lost(attributes.inode);
        attributes.lost_from().filter(|_| is_unchanged).map_or(attributes.size, |from| from.min(attributes.size))
    }

    /// Checks that no in-sync replica had the block whose read has failed.
    async fn require_lost(&self, inode: InodeId, bytes: Range<u64>) -> Result<Lost, Stop> {
        let family =
            self.album().excuses.mounted.as_ref().map(VolumeRecord::family).expect("a file is read on a mount");
        let block = bytes.start / BLOCK_BYTES * BLOCK_BYTES;
        if !self.with(move |sim| sim.losses.has_lost(family, inode, block)).await {
            return Err(Stop::Wrong(format!("{bytes:?} of {inode} read as damaged, but the block is not lost")));
        }
        Ok(Lost { inode, bytes })
    }

    async fn bytes(&self, call: Call) -> Result<Bytes, Stop> {
        match self.call(call).await? {
            Reply::Bytes(bytes) => Ok(bytes),
            Reply::Data(data) => Ok(data.into_bytes()),
            other => Err(Stop::Wrong(unexpected(other))),
        }
    }

    /// Makes one random change to a file and to its image. Returns its handle if it is removed but still open.
    async fn change(&mut self, image: &mut Image, inode: InodeId) -> Result<Option<HandleId>, Stop> {
        let (run, number) = (draw::run(&mut self.prng), self.prng.below(1 << 40));
        let (offset, length) = (offset_of(run.start), (run.end - run.start) * SLOT_BYTES);
        let (handle, node) = (self.open(inode, true).await?, image.node(inode));
        let call = match self.prng.below(10) {
            0 => {
                let set = draw::truncation(&mut self.prng);
                node.set_size(set.size.unwrap_or_default());
                Call::SetAttributes { inode, set }
            }
            1 => {
                node.write(offset, &vec![0; node.bytes(offset, length).len()]);
                Call::Zero { handle, offset, length, mode: ZeroMode::KeepSize }
            }
            2 => {
                let (name, value) = (Bytes::from("user.a"), Bytes::from(number.to_string()));
                node.facts.xattrs.insert(name.clone(), value.clone());
                Call::SetXattr { inode, name, value, mode: XattrMode::Set }
            }
            3 => {
                let orphan = self.prng.chance(1, 2).then_some(handle);
                if orphan.is_none() {
                    self.call(Call::Release { handle }).await?;
                }
                return self.call(unlink(image, inode)).await.map(|_| orphan);
            }
            _ => {
                let data = fill(number, run);
                node.write(offset, &data);
                Call::write(handle, offset, data.into())
            }
        };
        self.call(call).await?;
        self.call(Call::Release { handle }).await.map(|_| None)
    }

    async fn create(&mut self, image: &mut Image) -> Result<(), Stop> {
        let (parent, name) = (InodeId::ROOT, FileName::new(self.draw_name().as_bytes()).expect("a valid name"));
        let (node, exclusive, open) = (NewNode::File, true, None);
        let call =
            Call::Create { parent, name: name.clone(), node, mode: 0o600, umask: 0, uid: 1, gid: 2, exclusive, open };
        match self.call(call).await? {
            Reply::Created { attributes, .. } if !image.0.contains_key(&attributes.inode) => {
                image.node(parent).facts.entries.insert(name, attributes.inode);
                image.0.insert(attributes.inode, Node::new(Look::shown(&attributes)));
                Ok(())
            }
            other => Err(Stop::Wrong(unexpected(other))),
        }
    }
}

/// Removes one name of a file from an image, and returns the call that does the same.
fn unlink(image: &mut Image, inode: InodeId) -> Call {
    let mut names =
        image.0.iter().flat_map(|(parent, node)| node.facts.entries.iter().map(move |entry| (*parent, entry)));
    let (parent, (name, _)) = names.find(|(_, (_, to))| **to == inode).expect("a file of an image has a name");
    let name = name.clone();
    image.node(parent).facts.entries.remove(&name);
    image.node(inode).facts.look.links -= 1;
    image.0.retain(|_, node| node.facts.look.links > 0);
    Call::Unlink { parent, name }
}
