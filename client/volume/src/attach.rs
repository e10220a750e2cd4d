//! Attachments: which nodes may mount a volume, and the fencing of nodes that no longer may.
//!
//! ```text
//!          record it        raise the generation
//!  none ───────────▶ attached ───────────▶ attached, and earlier mounts are fenced
//!                        │ record that it ends, with an unused generation
//!                        ▼
//!  none ◀─────────── ending ───────────▶ ending, and its mounts are fenced
//!        remove it             raise the generation to that
//! ```
//!
//! Each step is one idempotent request. If an ending attachment blocks a caller, that caller performs the remaining
//! steps. Where nodes have their own credentials, the node's publication follows each raise.
//!
//! A *guest* is attached beside a single-node holder without fencing it, and may later replace that holder without
//! remounting.

use crate::attachment::{Access, Attachment};
use crate::cluster::Cluster;
use crate::error::VolumeError;
use crate::ledger::Ledger;
use crate::lifecycle::Volumes;
use crate::publications::{follow_attachment, hand_over};
use holdfast_wire::volume::VolumeFacts;
use std::collections::BTreeSet;

/// The existing attachment that affects a requested one.
enum InTheWay {
    /// There is none.
    Nothing,
    /// The requested attachment exists already.
    Same(Attachment),
    /// An ending attachment must be finished first.
    Ending(Attachment),
}

fn look(name: &str, mut present: Vec<Attachment>, wanted: &Attachment) -> Result<InTheWay, VolumeError> {
    // This node's own attachment decides first.
    present.sort_by_key(|other| !other.is_of_node_of(wanted));
    for other in present {
        let here = other.is_of_node_of(wanted);
        match (here, &other.ends_at) {
            (true, None) => {
                let Some(difference) = other.difference(wanted) else { return Ok(InTheWay::Same(other)) };
                let name = name.into();
                let node = other.node;
                return Err(VolumeError::AttachedOtherwise { name, node, difference });
            }
            (false, None) if other.excludes(wanted) => {
                let name = name.into();
                let node = other.node_for(&wanted.driver);
                let access = other.access.to_string();
                return Err(VolumeError::AttachedElsewhere { name, node, access });
            }
            (_, Some(_)) if here || other.excludes(wanted) => return Ok(InTheWay::Ending(other)),
            (false, _) | (true, Some(_)) => {}
        }
    }
    Ok(InTheWay::Nothing)
}

impl<C: Cluster> Volumes<C> {
    /// Attaches a volume to a node. When this returns, no mount of a conflicting attachment can change the volume.
    ///
    /// Idempotent: a repeated call returns the same attachment.
    ///
    /// # Errors
    /// [`VolumeError::NoVolume`], [`VolumeError::Foreign`], [`VolumeError::NoNode`] if no such node has been
    /// [registered](Volumes::register_node), [`VolumeError::AttachedElsewhere`], [`VolumeError::AttachedOtherwise`],
    /// [`VolumeError::TooMany`].
    pub async fn attach(
        &self,
        name: &str,
        node: &str,
        access: Access,
        read_only: bool,
    ) -> Result<Attachment, VolumeError> {
        self.attach_as(name, node, access, read_only, None).await
    }

    /// Like [`Volumes::attach`], for a volume that only ever has one user. Its mounts use the name `instance`, by which
    /// an administrator finds that user.
    ///
    /// # Errors
    /// As [`Volumes::attach`].
    pub async fn attach_as(
        &self,
        name: &str,
        node: &str,
        access: Access,
        read_only: bool,
        instance: Option<&str>,
    ) -> Result<Attachment, VolumeError> {
        self.attach_among(name, node, access, read_only || access.is_read_only(), instance, |_| true).await
    }

    /// Attaches a node as a guest, regardless of other nodes' attachments and without fencing them. The caller must
    /// keep the volume's users off the mount until [`Volumes::take_over`] has returned.
    ///
    /// # Errors
    /// As [`Volumes::attach`], but never [`VolumeError::AttachedElsewhere`].
    pub async fn attach_guest(&self, name: &str, node: &str, read_only: bool) -> Result<Attachment, VolumeError> {
        let is_own = |other: &Attachment| other.driver == self.driver() && other.node == node;
        self.attach_among(name, node, Access::MultiNodeMultiWriter, read_only, None, is_own).await
    }

    /// Fences the single-node holder of a volume and makes a guest the holder. The guest keeps its instance and
    /// `generation`, so its mount keeps working. Other guests stay. If the node is already the holder, nothing changes.
    ///
    /// # Errors
    /// [`VolumeError::NotAttached`] if the node has no attachment of that generation; then no other node is fenced.
    pub async fn take_over(&self, name: &str, node: &str, generation: u64) -> Result<Attachment, VolumeError> {
        let _lock = self.lock_volume(name).await?;
        loop {
            let facts = self.get(name).await?;
            let Some(own) = self.attachment_in(&facts, node)?.filter(|own| own.generation == generation) else {
                let more = format!(" with generation {generation} any more");
                return Err(VolumeError::NotAttached { name: name.into(), node: node.into(), more });
            };
            if own.access.is_single_node() {
                return Ok(own);
            }
            let mut ledger = Ledger::of(&facts);
            let holders: Vec<_> =
                ledger.attachments()?.into_iter().filter(|other| other.access.is_single_node()).collect();
            if holders.is_empty() {
                // Only one guest wins the compare-and-set. A competing guest retries and finds the winner as the
                // holder.
                let holder = Attachment { access: Access::SingleNodeMultiWriter, ..own };
                ledger.put(&holder);
                if self.relabel(&facts, ledger).await? {
                    return Ok(holder);
                }
            }
            for holder in holders {
                tracing::info!(volume = name, from = holder.node, "taking over; the former holder is fenced");
                self.detach_all(name, |other| other.generation == holder.generation).await?;
            }
        }
    }

    /// Attaches a node. Only the existing attachments that `counts` selects are checked for conflicts.
    async fn attach_among(
        &self,
        name: &str,
        node: &str,
        access: Access,
        read_only: bool,
        instance: Option<&str>,
        counts: impl Fn(&Attachment) -> bool,
    ) -> Result<Attachment, VolumeError> {
        let _lock = self.lock_volume(name).await?;
        let mut facts = self.get(name).await?;
        match Ledger::of(&facts).ephemeral_on() {
            // A node plugin may not read the registry, and only that of the volume's node creates an inline volume.
            Some(own) if own == node => {}
            // That node chose the name, and could read whatever this one stores.
            Some(own) => {
                let reason = format!("volume {name:?} is an inline volume of node {own:?}; choose another name");
                return Err(VolumeError::Invalid { reason });
            }
            None if self.is_node(node).await? => {}
            None => return Err(VolumeError::NoNode { node: node.into() }),
        }
        let name = facts.record.name.clone();
        loop {
            let mut ledger = Ledger::of(&facts);
            let mut wanted = Attachment::new(self.driver(), node, access, read_only, ledger.next_generation()?);
            if let Some(instance) = instance {
                instance.clone_into(&mut wanted.instance);
            }
            let mut present = ledger.attachments()?;
            let count = present.len();
            present.retain(&counts);
            match look(&name, present, &wanted)? {
                InTheWay::Ending(ending) => self.end(&facts, ending).await?,
                InTheWay::Same(attachment) => {
                    // The call that recorded it may have been interrupted before it fenced.
                    if self.put_in_force(&facts, &attachment).await? {
                        return Ok(attachment);
                    }
                }
                InTheWay::Nothing => {
                    ledger.put(&wanted);
                    if !ledger.fits() {
                        return Err(VolumeError::TooMany { name, nodes: count });
                    }
                    if self.relabel(&facts, ledger.clone()).await? {
                        let recorded = VolumeFacts { labels: ledger.into_labels(), ..facts };
                        if self.put_in_force(&recorded, &wanted).await? {
                            return Ok(wanted);
                        }
                    }
                }
            }
            facts = self.get(&name).await?;
        }
    }

    /// Fences the predecessors of a recorded attachment, and gives its node the rights. Returns false if the volume no
    /// longer has this id, because it has moved.
    async fn put_in_force(&self, facts: &VolumeFacts, attachment: &Attachment) -> Result<bool, VolumeError> {
        let steps = async {
            self.fence_before(facts, attachment, attachment.generation).await?;
            self.publish(facts, &attachment.node).await
        };
        match steps.await {
            Err(VolumeError::NoVolume { .. }) if self.get(&facts.record.name).await?.record.id != facts.record.id => {
                Ok(false)
            }
            done => done.map(|()| true),
        }
    }

    /// Detaches a volume from a node, or from all of this orchestrator's nodes if none is named, and fences the
    /// remaining mounts. Succeeds if the volume does not exist or is not attached.
    ///
    /// # Errors
    /// When the cluster does not answer or cannot fence yet; the caller should retry.
    pub async fn detach(&self, name: &str, node: Option<&str>) -> Result<(), VolumeError> {
        let _lock = self.lock_volume(name).await?;
        let which = |other: &Attachment| other.driver == self.driver() && node.is_none_or(|node| node == other.node);
        self.detach_all(name, which).await
    }

    /// Detaches and fences a guest, unless it has become the holder or has attached anew meanwhile.
    ///
    /// # Errors
    /// As [`Volumes::detach`].
    pub async fn detach_guest(&self, name: &str, guest: &Attachment) -> Result<(), VolumeError> {
        let _lock = self.lock_volume(name).await?;
        self.detach_all(name, |other| other.generation == guest.generation && !other.access.is_single_node()).await
    }

    /// Detaches and fences the attachment of one generation. A later attachment stays, so a delayed call is harmless.
    ///
    /// # Errors
    /// As [`Volumes::detach`].
    pub async fn detach_generation(&self, name: &str, generation: u64) -> Result<(), VolumeError> {
        let _lock = self.lock_volume(name).await?;
        self.detach_all(name, |other| other.generation == generation).await
    }

    pub(crate) async fn detach_all(&self, name: &str, which: impl Fn(&Attachment) -> bool) -> Result<(), VolumeError> {
        while let Some(facts) = self.find(name).await? {
            let mut ledger = Ledger::of(&facts);
            let Some(mut attachment) = ledger.attachments()?.into_iter().find(&which) else { return Ok(()) };
            if attachment.ends_at.is_none() {
                attachment.ends_at = Some(ledger.next_generation()?);
                ledger.put(&attachment);
                if !self.relabel(&facts, ledger).await? {
                    continue;
                }
            }
            self.end(&facts, attachment).await?;
        }
        Ok(())
    }

    /// Fences the mounts of an ending attachment, then removes its record.
    async fn end(&self, facts: &VolumeFacts, ending: Attachment) -> Result<(), VolumeError> {
        let at = ending.ends_at.expect("the attachment is recorded as ending");
        self.fence_before(facts, &ending, at).await?;
        let mut fenced = facts.record.id;
        while let Some(facts) = self.find(&facts.record.name).await? {
            let mut ledger = Ledger::of(&facts);
            if !ledger.attachments()?.contains(&ending) {
                break;
            }
            // The volume has moved, perhaps without that generation.
            if std::mem::replace(&mut fenced, facts.record.id) != fenced {
                self.fence_before(&facts, &ending, at).await?;
            }
            self.publish(&facts, &ending.node).await?;
            ledger.remove(&ending);
            if self.relabel(&facts, ledger).await? {
                tracing::info!(
                    volume = facts.record.name,
                    node = ending.node,
                    "detached; its remaining mounts are fenced"
                );
                break;
            }
        }
        Ok(())
    }

    async fn publish(&self, facts: &VolumeFacts, node: &str) -> Result<(), VolumeError> {
        if self.publishes() { follow_attachment(self.cluster(), facts, self.driver(), node).await } else { Ok(()) }
    }

    /// Gives nodes the rights to their present attachments and inline volumes, which may be older than publications.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn publish_existing(&self, nodes: &BTreeSet<&str>) -> Result<(), VolumeError> {
        let unless_deleted = |done| if matches!(done, Err(VolumeError::NoVolume { .. })) { Ok(()) } else { done };
        for facts in self.list("", 0).await?.0 {
            match Ledger::of(&facts).ephemeral_on() {
                Some(node) if nodes.contains(node) => unless_deleted(hand_over(self.cluster(), &facts, node).await)?,
                // Its node can write any label.
                Some(_) => {}
                None => {
                    let (attached, _) = self.attachments_readable(&facts);
                    for attachment in attached.iter().filter(|attachment| nodes.contains(attachment.node.as_str())) {
                        unless_deleted(self.publish(&facts, &attachment.node).await)?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn fence_before(&self, facts: &VolumeFacts, of: &Attachment, generation: u64) -> Result<(), VolumeError> {
        let raised = self.cluster().raise_generation(facts.record.id, &of.instance, generation).await;
        raised.map_err(|refusal| refusal.about(&facts.record.name))
    }

    /// A node's attachment of a volume.
    ///
    /// # Errors
    /// [`VolumeError::NoVolume`], [`VolumeError::NotAttached`].
    pub async fn attachment(&self, name: &str, node: &str) -> Result<Attachment, VolumeError> {
        let not = || VolumeError::NotAttached { name: name.into(), node: node.into(), more: String::new() };
        self.attachment_in(&self.get(name).await?, node)?.ok_or_else(not)
    }

    /// A node's attachment, also if it is ending. `None` proves that all of the node's mounts of the volume are fenced.
    ///
    /// # Errors
    /// When the cluster does not answer, or the attachment cannot be read.
    pub async fn unfenced(&self, name: &str, node: &str) -> Result<Option<Attachment>, VolumeError> {
        self.find(name).await?.map_or(Ok(None), |facts| Ledger::of(&facts).attachment(self.driver(), node))
    }

    /// Like [`Volumes::attachment`], for a volume that was already looked up.
    pub(crate) fn attachment_in(&self, facts: &VolumeFacts, node: &str) -> Result<Option<Attachment>, VolumeError> {
        let found = Ledger::of(facts).attachment(self.driver(), node)?;
        Ok(found.filter(|attachment| attachment.ends_at.is_none()))
    }

    /// A volume's attachments to this orchestrator's nodes, except ending ones.
    ///
    /// # Errors
    /// [`VolumeError::Broken`] when its labels cannot be read.
    pub fn attachments(&self, facts: &VolumeFacts) -> Result<Vec<Attachment>, VolumeError> {
        let (present, broken) = self.attachments_readable(facts);
        broken.map_or(Ok(present), Err)
    }

    /// Like [`Volumes::attachments`], but returns the readable ones beside the error. For listings of many volumes.
    pub fn attachments_readable(&self, facts: &VolumeFacts) -> (Vec<Attachment>, Option<VolumeError>) {
        let mut present = Vec::new();
        let mut broken = None;
        for each in Ledger::of(facts).attachments_each() {
            match each {
                Ok(attachment) if attachment.ends_at.is_none() && attachment.driver == self.driver() => {
                    present.push(attachment);
                }
                Ok(_) => {}
                Err(error) => broken = Some(error),
            }
        }
        (present, broken)
    }
}

#[cfg(test)]
mod tests;
