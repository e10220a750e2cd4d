//! The move of a volume. The simulator has no mirror, so the operator plays a mover that gives the copy and its snapshots
//! contents of their own. The volume and its snapshots must have those afterwards, and its clones their old ones.

use super::volumes::create;
use crate::snapshots::album::{Content, Member};
use crate::snapshots::hands::{Hands, unexpected};
use crate::snapshots::plan::delete;
use holdfast_types::{ShardId, VolumeId};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::moves::{
    ATTEMPT_LABEL, Activity, Destination, Move, MoveChange, MoveRequest, ORIGINAL_LABEL, attempt_of,
};
use holdfast_wire::pools::Placement;
use holdfast_wire::snapshot::{NewSnapshot, Snapshot, SnapshotRequest};
use holdfast_wire::volume::Labels;
use std::collections::BTreeMap;

/// The switches that one attempt tries. The service may take a while to learn of an unmount.
const SWITCHES: usize = 4;

/// Moves a volume that has a snapshot and a clone, which random commands rarely do.
pub(crate) async fn use_move(mut hands: Hands) -> Result<(), String> {
    let volume = create(&mut hands, &Placement::default()).await?.ok_or("no volume was created")?;
    hands.album().families.push(volume.id);
    hands.visit(&volume, 10).await?;
    let volume = hands.album().members[&volume.id].clone();
    let Some(snapshot) = hands.take(volume.id, volume.content.clone()).await? else { return Ok(()) };
    hands.album().add(snapshot.clone());
    let clone = hands.clone_from(&snapshot).await?;
    let destination = Destination { placement: Placement::of_replicas(Some(2)), shard: None };
    move_volume(&mut hands, &volume, destination).await?;
    hands.sleep(2_000, 2_000).await;
    let is_own = |member: &Member| member.name.starts_with(&volume.name) || member.id == clone.id;
    let own = hands.album().members_where(is_own);
    for member in own {
        hands.visit(&member, 0).await?;
        delete(&mut hands, member).await?;
    }
    Ok(())
}

/// Moves a volume in one attempt or several, or gives that up.
pub(super) async fn move_volume(hands: &mut Hands, volume: &Member, destination: Destination) -> Result<(), String> {
    if !hands.with(|sim| sim.is_finalized()).await {
        return Ok(());
    }
    let Some(own) = begin(hands, volume, &destination).await? else { return Ok(()) };
    let copy = Member { id: own.copy.id, name: own.copy.name.clone(), source: None, content: Content::default() };
    hands.album().families.push(copy.id);
    hands.album().add(copy);
    let mut mover = Mover { hands, volume, own, copies: BTreeMap::new() };
    match mover.make_attempts().await {
        Ok(true) => mover.adopt().await,
        Ok(false) => mover.cancel().await,
        Err(_) if mover.was_cancelled().await? => mover.cancel().await,
        Err(reason) => Err(reason),
    }
}

async fn ask(hands: &mut Hands, request: MoveRequest) -> Result<Response, MetadataError> {
    let request = Request::Move(Box::new(request));
    hands.ask(request.route().shard.expect("it names its shard"), request).await
}

/// `None` if the volume is gone, is at its destination, or cannot go there.
async fn begin(hands: &mut Hands, volume: &Member, destination: &Destination) -> Result<Option<Move>, String> {
    let mut labels_version = hands.describe(&volume.name).await?.labels_version;
    let nonce = hands.prng.next_u64().into();
    loop {
        let request = MoveRequest::Begin { volume: volume.id, labels_version, destination: destination.clone(), nonce };
        match ask(hands, request).await {
            Ok(Response::Moves(mut begun)) => return Ok(begun.pop()),
            Ok(Response::VolumeFacts(now)) => labels_version = now[0].labels_version,
            Err(MetadataError::NoVolume { .. }) => return Ok(None),
            Err(MetadataError::Invalid { .. }) if *destination != Destination::default() => {
                // A late duplicate could find the destination usable.
                let labels = hands.describe(&volume.name).await?.labels;
                hands.command(Request::LabelVolume { volume: volume.id, version: labels_version, labels }).await?;
                return find(hands, volume.id).await;
            }
            other => return Err(unexpected(other)),
        }
    }
}

async fn find(hands: &mut Hands, volume: VolumeId) -> Result<Option<Move>, String> {
    match ask(hands, MoveRequest::List).await {
        Ok(Response::Moves(all)) => Ok(all.into_iter().find(|one| one.volume.id == volume)),
        other => Err(unexpected(other)),
    }
}

struct Mover<'a> {
    hands: &'a mut Hands,
    volume: &'a Member,
    own: Move,
    /// The copy's snapshots, by the ids of their originals.
    copies: BTreeMap<VolumeId, Member>,
}

impl Mover<'_> {
    async fn change(&mut self, change: MoveChange) -> Result<Response, MetadataError> {
        ask(self.hands, MoveRequest::Change { volume: self.volume.id, change }).await
    }

    /// Returns false if the move is to be given up.
    async fn make_attempts(&mut self) -> Result<bool, String> {
        while !self.make_attempt().await? {
            if self.hands.prng.chance(1, 6) {
                return Ok(false);
            }
            match begin(self.hands, self.volume, &Destination::default()).await? {
                Some(next) => self.own = next,
                // Otherwise a late duplicate of a switch has succeeded.
                None => return Ok(!self.was_cancelled().await?),
            }
        }
        Ok(true)
    }

    /// Whether the leader has cancelled the move, and may have had a reason: a full disk, or the loss of the only replica.
    async fn was_cancelled(&mut self) -> Result<bool, String> {
        let has_reason = self.hands.album().excuses.was_pool_full || self.own.copy.replicas() == Some(1);
        Ok(has_reason
            && find(self.hands, self.volume.id).await?.is_none()
            && self.hands.describe(&self.volume.name).await?.record.id == self.volume.id)
    }

    async fn snapshots_of(&mut self, volume: VolumeId) -> Result<Vec<Snapshot>, String> {
        match self.hands.ask_snapshots(SnapshotRequest::List { volume: None, name: None, after: VolumeId(0) }).await {
            Ok(Response::Snapshots(all)) => Ok(all.into_iter().filter(|one| one.source == volume).collect()),
            other => Err(unexpected(other)),
        }
    }

    /// `None` if the service has given up on it.
    async fn take(&mut self, volume: VolumeId, mut labels: Labels) -> Result<Option<Snapshot>, String> {
        labels.insert(ATTEMPT_LABEL.into(), self.own.attempt.to_string());
        let new =
            NewSnapshot { volume, name: self.hands.draw_name(), labels, nonce: self.hands.prng.next_u64().into() };
        match self.hands.ask_snapshots(SnapshotRequest::Create(new)).await {
            Ok(Response::Snapshots(mut one)) => Ok(one.pop()),
            Err(MetadataError::SnapshotFailed { .. }) => Ok(None),
            other => Err(unexpected(other)),
        }
    }

    /// Changes the copy, and returns its contents.
    async fn write_copy(&mut self) -> Result<Content, String> {
        let id = self.own.copy.id;
        let copy = self.hands.album().members[&id].clone();
        self.hands.attempt = Some(self.own.attempt);
        let written = self.hands.visit(&copy, 3).await;
        self.hands.attempt = None;
        written?;
        Ok(self.hands.album().members[&id].content.clone())
    }

    /// Returns whether the service has taken every snapshot.
    async fn copy_snapshots(&mut self) -> Result<bool, String> {
        for found in self.snapshots_of(self.own.copy.id).await? {
            if self.copies.values().all(|known| known.id != found.id) {
                self.hands.delete(found.id, None).await?;
            }
        }
        let mut lacking = self.snapshots_of(self.volume.id).await?;
        lacking.retain(|one| attempt_of(one).is_none() && !self.copies.contains_key(&one.id));
        for original in lacking {
            let content = self.write_copy().await?;
            let labels = Labels::from([(ORIGINAL_LABEL.into(), original.id.0.to_string())]);
            let Some(taken) = self.take(self.own.copy.id, labels).await? else { return Ok(false) };
            let member = Member { id: taken.id, name: original.full_name(), source: Some(taken.source), content };
            self.copies.insert(original.id, member);
        }
        Ok(true)
    }

    /// Returns whether the copy has become the volume.
    async fn make_attempt(&mut self) -> Result<bool, String> {
        if !self.copy_snapshots().await? {
            return Ok(false);
        }
        let Some(pass) = self.take(self.volume.id, Labels::new()).await? else { return Ok(false) };
        self.write_copy().await?;
        let is_disturbed = self.hands.prng.chance(1, 3);
        if is_disturbed {
            let volume = self.hands.album().members[&self.volume.id].clone();
            self.hands.visit(&volume, 2).await?;
        }
        let Move { attempt, .. } = self.own;
        let activity = if self.hands.prng.chance(1, 6) { Activity::Stopped } else { Activity::Ready };
        self.change(MoveChange::Renew { attempt, activity }).await.map_err(unexpected)?;
        let labels_version = self.hands.describe(&self.volume.name).await?.labels_version;
        ask(self.hands, MoveRequest::Generations { volume: self.volume.id }).await.map_err(unexpected)?;
        for _ in 0..SWITCHES {
            let Some(Move { last_writer, .. }) = find(self.hands, self.volume.id).await? else { break };
            let switch =
                MoveChange::Switch { attempt, copy: self.own.copy.id, holds: pass.id, last_writer, labels_version };
            match self.change(switch).await {
                Ok(Response::Volume(_)) => break,
                Ok(Response::Moves(_)) => self.hands.sleep(100, 500).await,
                Err(MetadataError::Invalid { .. }) if activity == Activity::Stopped => return Ok(false),
                other => return Err(unexpected(other)),
            }
        }
        let has_moved = self.hands.describe(&self.volume.name).await?.record.id == self.own.copy.id;
        if has_moved && (is_disturbed || activity == Activity::Stopped) {
            return Err("the copy has replaced a volume that was written since, or after its attempt".into());
        }
        Ok(has_moved)
    }

    async fn cancel(mut self) -> Result<(), String> {
        let copy = self.own.copy.id;
        match self.change(MoveChange::Cancel { copy }).await {
            Ok(_) => _ = self.hands.album().members.remove(&copy),
            Err(MetadataError::Invalid { .. }) => self.adopt().await?,
            other => return Err(unexpected(other)),
        }
        Ok(())
    }

    /// Gives the model's members their new ids and contents, and purges the old volume unless a backup needs it.
    async fn adopt(mut self) -> Result<(), String> {
        let (old, new) = (self.volume.id, self.own.copy.id);
        let facts = self.hands.describe(&self.volume.name).await?;
        if facts.record.id != new || !self.snapshots_of(old).await?.is_empty() {
            return Err(format!("after its move, {old} has snapshots or its name: {facts:?}"));
        }
        {
            let mut album = self.hands.album();
            let gone = album.members_where(|member| member.id == old || member.source == Some(old));
            for member in gone {
                album.members.remove(&member.id);
                if let Some(retired) = &mut album.retired {
                    retired.insert(member.id);
                }
                if member.id != old {
                    album.add(self.copies.remove(&member.id).ok_or("a snapshot has moved without a copy")?);
                }
            }
            album.members.get_mut(&new).ok_or("the copy is no member")?.name = facts.record.name;
            if album.excuses.limited.contains(&old) {
                album.excuses.limited.insert(new);
            }
            if album.retired.is_some() {
                return Ok(());
            }
        }
        self.hands.ask(ShardId::CLUSTER, Request::PurgeVolume { volume: old }).await.map(drop).map_err(unexpected)
    }
}
