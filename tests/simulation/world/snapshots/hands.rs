//! The operator's single acts: an administrator's requests, and reading or changing a member through a mount.

use super::album::{Album, Content, Member, Taken};
use super::image::{Image, Node, windows};
use super::port::{Got, Port, Want};
use crate::blocks::{SLOT_BYTES, fill, offset_of};
use crate::names::Look;
use crate::{VOLUME, draw};
use bytes::Bytes;
use holdfast_client_core::{Call, ClientError, HandleId, OpenMode, Reply, ZeroMode};
use holdfast_types::prng::Prng;
use holdfast_types::{FileName, InodeId, ShardId, VolumeId};
use holdfast_wire::metadata::{Envelope, MetadataError, Request, Response};
use holdfast_wire::namespace::{Attributes, FileKind, NewNode, XattrMode};
use holdfast_wire::snapshot::{NewSnapshot, SnapshotRequest};
use std::cell::{RefCell, RefMut};
use std::fmt::Debug;
use std::rc::Rc;
use std::time::Duration;

/// Why work on a mount has stopped.
enum Stop {
    /// The faults have cost the mount its session, and perhaps its unflushed changes.
    SessionLost,
    /// A call has met a lost block.
    BlockLost,
    Wrong(String),
}

fn unexpected(what: impl Debug) -> String {
    format!("unexpected answer: {what:?}")
}

/// A task's means. Only one task at a time may use the mount.
pub(crate) struct Hands {
    pub(crate) prng: Prng,
    port: Port,
    album: Rc<RefCell<Album>>,
    leaders: [usize; 2],
}

impl Hands {
    pub(super) fn new(port: Port, album: Rc<RefCell<Album>>, prng: Prng) -> Self {
        Self { prng, port, album, leaders: [0; 2] }
    }

    pub(crate) fn album(&self) -> RefMut<'_, Album> {
        self.album.borrow_mut()
    }

    pub(crate) async fn sleep(&mut self, ms_min: u64, ms_max: u64) {
        let delay = Duration::from_millis(self.prng.between(ms_min, ms_max));
        self.port.want(Want::Sleep(delay)).await;
    }

    pub(crate) async fn fence_the_dead(&self) {
        self.port.want(Want::FenceTheDead).await;
    }

    async fn order(&self) -> u64 {
        if let Got::Order(order) = self.port.want(Want::Order).await { order } else { unreachable!("an order") }
    }

    fn draw_name(&mut self) -> String {
        format!("m{:x}", self.prng.next_u64())
    }

    // ---- administration ----

    /// Sends a request until its answer is final. The service may take a while to learn of an unmount.
    pub(crate) async fn ask(&mut self, shard: ShardId, request: Request) -> Result<Response, MetadataError> {
        let slot = usize::from(shard == ShardId::VOLUMES);
        loop {
            let (server, envelope) = (self.leaders[slot], Box::new(Envelope::outside(shard, request.clone())));
            match self.port.want(Want::Ask { server, envelope }).await {
                Got::Answer(Err(MetadataError::NotLeader { hint: Some(hint) })) => {
                    self.leaders[slot] = hint.0 as usize - 1;
                }
                Got::Answer(Err(MetadataError::Busy { .. })) => self.sleep(100, 500).await,
                Got::Answer(Err(
                    MetadataError::NotLeader { .. } | MetadataError::Unavailable { .. } | MetadataError::Backpressure,
                ))
                | Got::Nothing => self.leaders[slot] = (server + 1) % 3,
                Got::Answer(result) => return result,
                Got::Order(_) | Got::Reply(_) => unreachable!("an answer"),
            }
            self.sleep(1, 30).await;
        }
    }

    pub(crate) async fn ask_snapshots(&mut self, request: SnapshotRequest) -> Result<Response, MetadataError> {
        self.ask(request.shard(), Request::Snapshot(Box::new(request))).await
    }

    /// Takes a snapshot. Returns `None` if the service has given up.
    async fn take(&mut self, volume: VolumeId, content: Content) -> Result<Option<Member>, String> {
        let (name, nonce) = (self.draw_name(), self.prng.next_u64().into());
        let new = NewSnapshot { volume, name, labels: Default::default(), nonce };
        match self.ask_snapshots(SnapshotRequest::Create(new)).await {
            Ok(Response::Snapshots(one)) if one.len() == 1 => {
                Ok(Some(Member { id: one[0].id, name: one[0].full_name(), source: Some(volume), content }))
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
                let member = Member { id: record.id, name, source: None, content: snapshot.content.clone() };
                self.album().add(member.clone());
                Ok(member)
            }
            other => Err(unexpected(other)),
        }
    }

    /// Rolls a snapshot's volume back. That makes the clients' volume a member.
    pub(crate) async fn roll_back(&mut self, snapshot: &Member) -> Result<Member, String> {
        let name = holdfast_wire::snapshot::split_name(&snapshot.name).map_or(VOLUME, |(volume, _)| volume).to_owned();
        let facts = match self.ask(ShardId::CLUSTER, Request::DescribeVolume { name: name.clone() }).await {
            Ok(Response::VolumeFacts(mut one)) if one.len() == 1 => one.remove(0),
            other => return Err(unexpected(other)),
        };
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
            Got::Reply(Err(error)) => Err(Stop::Wrong(unexpected(error))),
            Got::Nothing | Got::Order(_) | Got::Answer(_) => unreachable!("a reply"),
        }
    }

    async fn call(&self, call: Call) -> Result<Reply, Stop> {
        self.on_mount(Want::Call(call.clone())).await.map_err(|stop| match stop {
            Stop::Wrong(reason) => Stop::Wrong(format!("{:.200}: {reason}", format!("{call:?}"))),
            Stop::SessionLost | Stop::BlockLost => stop,
        })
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

    async fn stay(&mut self, member: &Member, changes: u64) -> Result<(), Stop> {
        let Reply::Mounted { root, .. } =
            self.on_mount(Want::Mount { name: member.name.clone(), read_only: changes == 0 }).await?
        else {
            unreachable!("the reply to a mount")
        };
        let mut image = self.read_tree(root).await?;
        self.album().counts.reread += u64::from(member.content.get().is_some());
        image.check(member.content.get_or_init(|| image.clone())).map_err(Stop::Wrong)?;
        if changes == 0 {
            return Ok(());
        }
        // Both are known only if the session survives.
        let (content, halfway) = (Content::default(), Content::default());
        self.album().add(Member { content: content.clone(), ..member.clone() });
        let (mut at_snapshot, snapshot_after) = (None, self.prng.below(2 * changes));
        for change in 0..changes {
            self.change(&mut image).await?;
            if change == snapshot_after {
                let snapshot = self.take(member.id, halfway.clone()).await.map_err(Stop::Wrong)?;
                snapshot.into_iter().for_each(|snapshot| self.album().add(snapshot));
                at_snapshot = Some(image.clone());
            }
        }
        self.call(Call::SyncAll).await?;
        at_snapshot.into_iter().for_each(|image| _ = halfway.set(image));
        _ = content.set(image);
        self.album().counts.clones_changed += 1;
        Ok(())
    }

    async fn read_tree(&self, root: Attributes) -> Result<Image, Stop> {
        let (mut image, mut left) = (Image::default(), vec![root]);
        while let Some(attributes) = left.pop() {
            let (inode, mut node) = (attributes.inode, Node::new(Look::shown(&attributes)));
            let mut after = (attributes.kind == FileKind::Directory).then_some(0);
            while let Some(cookie) = after.take()
                && let Reply::Directory { entries, end, .. } =
                    self.call(Call::ReadDirectory { inode, after: cookie, limit: 8, plus: true }).await?
            {
                after = entries.last().filter(|_| !end).map(|last| last.cookie);
                node.facts.entries.extend(entries.iter().map(|entry| (entry.name.clone(), entry.inode)));
                left.extend(entries.into_iter().filter_map(|entry| entry.attributes));
            }
            match attributes.kind {
                FileKind::File => self.read_file(&attributes, &mut node).await?,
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
        Ok(image)
    }

    async fn read_file(&self, attributes: &Attributes, node: &mut Node) -> Result<(), Stop> {
        let handle = self.open(attributes.inode, false).await?;
        node.facts.size = attributes.size;
        for (data, window) in node.data.iter_mut().zip(windows(attributes.size)) {
            let length = (window.end - window.start) as u32;
            *data = self.bytes(Call::Read { handle, offset: window.start, length }).await?.into();
            if data.len() != length as usize {
                return Err(Stop::Wrong(format!("{} bytes in {window:?} of {attributes:?}", data.len())));
            }
        }
        self.call(Call::Release { handle }).await.map(drop)
    }

    async fn bytes(&self, call: Call) -> Result<Bytes, Stop> {
        match self.call(call).await? {
            Reply::Bytes(bytes) => Ok(bytes),
            Reply::Data(data) => Ok(data.into_bytes()),
            other => Err(Stop::Wrong(unexpected(other))),
        }
    }

    /// Makes one random change to the mounted volume and to its image.
    async fn change(&mut self, image: &mut Image) -> Result<(), Stop> {
        let files: Vec<InodeId> = image.files().map(|(inode, _)| inode).collect();
        if files.is_empty() || self.prng.chance(1, 8) {
            return self.create(image).await;
        }
        let (inode, run, number) = (*self.prng.pick(&files), draw::run(&mut self.prng), self.prng.below(1 << 40));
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
                // Mostly after the close, and otherwise as an orphan.
                let is_open = self.prng.chance(1, 3);
                let (unlink, release) = (unlink(image, inode), Call::Release { handle });
                let [first, second] = if is_open { [unlink, release] } else { [release, unlink] };
                self.call(first).await?;
                return self.call(second).await.map(drop);
            }
            _ => {
                let data = fill(number, run);
                node.write(offset, &data);
                Call::Write { handle, offset, data: data.into(), clear_set_ids: false }
            }
        };
        self.call(call).await?;
        self.call(Call::Release { handle }).await.map(drop)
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
