//! Which node may mount a volume, and that those which may not any more cannot.
//!
//! ```text
//!          record it        raise the generation
//!  none ───────────▶ attached ───────────▶ attached, and nobody of before changes a byte
//!                        │ record that it ends, with a generation that nobody has
//!                        ▼
//!  none ◀─────────── ending ───────────▶ ending, and nobody of it changes a byte
//!        strike it             raise the generation to that
//! ```
//!
//! Each step is one request that may be repeated. Who finds an attachment that ends, and in the way, ends it.
//!
//! A *guest* is attached beside a single-node holder without fencing it, and may later take its place with the mount that it has.

use crate::book::Book;
use crate::cluster::Cluster;
use crate::error::VolumeError;
use crate::lifecycle::Volumes;
use holdfast_wire::namespace::VolumeFacts;
use serde::{Deserialize, Serialize};
use std::fmt;

/// How a volume is to be used. The names are those of the Container Storage Interface, which draws the same distinctions as we do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Access {
    /// On one node, at one place: what those say who do not know of the two below.
    SingleNodeWriter,
    /// On one node, at one place, read only.
    SingleNodeReader,
    /// On one node, at one place.
    SingleNodeSingleWriter,
    /// On one node, at several places.
    SingleNodeMultiWriter,
    /// On many nodes, read only.
    MultiNodeReader,
    /// On many nodes, of which one may write.
    MultiNodeSingleWriter,
    /// On many nodes.
    MultiNodeMultiWriter,
}

impl Access {
    /// At most one node may have it.
    pub fn is_single_node(self) -> bool {
        match self {
            Self::SingleNodeWriter
            | Self::SingleNodeReader
            | Self::SingleNodeSingleWriter
            | Self::SingleNodeMultiWriter => true,
            Self::MultiNodeReader | Self::MultiNodeSingleWriter | Self::MultiNodeMultiWriter => false,
        }
    }

    /// At one place of a node only.
    pub fn is_single_place(self) -> bool {
        matches!(self, Self::SingleNodeWriter | Self::SingleNodeReader | Self::SingleNodeSingleWriter)
    }

    /// Whether a node that is attached with this mode may mount with `wanted`: the same mode or a narrower one. Kubernetes attaches a
    /// claim that has several modes by the widest, and mounts it by the first.
    pub fn covers(self, wanted: Self) -> bool {
        match self {
            Self::MultiNodeMultiWriter => true,
            Self::MultiNodeSingleWriter => wanted != Self::MultiNodeMultiWriter,
            Self::MultiNodeReader => wanted.is_read_only(),
            Self::SingleNodeWriter
            | Self::SingleNodeReader
            | Self::SingleNodeSingleWriter
            | Self::SingleNodeMultiWriter => self == wanted,
        }
    }

    /// Nobody may write.
    pub fn is_read_only(self) -> bool {
        matches!(self, Self::SingleNodeReader | Self::MultiNodeReader)
    }
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SingleNodeWriter => "single-node-writer",
            Self::SingleNodeReader => "single-node-reader",
            Self::SingleNodeSingleWriter => "single-node-single-writer",
            Self::SingleNodeMultiWriter => "single-node-multi-writer",
            Self::MultiNodeReader => "multi-node-reader",
            Self::MultiNodeSingleWriter => "multi-node-single-writer",
            Self::MultiNodeMultiWriter => "multi-node-multi-writer",
        })
    }
}

/// The right of a node to mount a volume. Mounts under it carry its instance and generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// Which orchestrator's.
    pub driver: String,
    /// Which node of it.
    pub node: String,
    /// How.
    pub access: Access,
    /// Nothing may be changed through it.
    pub read_only: bool,
    /// The instance that mounts under it say they are. The same for all single-node attachments of a volume, so that a later one ends all
    /// of an earlier; else one of the node's own. That of a volume with one user is the user's ([`Volumes::attach_as`]). A guest
    /// that has taken a volume over keeps its own.
    pub instance: String,
    /// Their generation. Rises with every attachment of the volume.
    pub generation: u64,
    /// It ends: those of its instance below this generation are being fenced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ends_at: Option<u64>,
}

/// Instance of all single-node attachments.
const SINGLE: &str = "single-node";

impl Attachment {
    fn new((driver, node): (&str, &str), access: Access, read_only: bool, generation: u64) -> Self {
        let instance = if access.is_single_node() { SINGLE.to_owned() } else { format!("node/{driver}/{node}") };
        let (driver, node) = (driver.to_owned(), node.to_owned());
        Self { driver, node, access, read_only, instance, generation, ends_at: None }
    }

    /// Of the same node; a host that two orchestrators use is one for each of them.
    fn is_of_node_of(&self, other: &Self) -> bool {
        self.node == other.node && self.driver == other.driver
    }

    /// The node, as it is called before somebody of that orchestrator.
    pub(crate) fn node_for(&self, driver: &str) -> String {
        if self.driver == driver { self.node.clone() } else { format!("{} of {}", self.node, self.driver) }
    }

    fn writes(&self) -> bool {
        !self.read_only
    }

    /// Whether both may not be at once, on two nodes.
    fn excludes(&self, other: &Self) -> bool {
        let one_writer = [self, other].iter().any(|a| a.access == Access::MultiNodeSingleWriter);
        self.access.is_single_node() || other.access.is_single_node() || (one_writer && self.writes() && other.writes())
    }

    /// In what it is not what is asked for.
    fn difference(&self, wanted: &Self) -> Option<String> {
        if self.access != wanted.access {
            return Some(format!("as {}, not {}", self.access, wanted.access));
        }
        let how = |read_only| if read_only { "read only" } else { "to write" };
        (self.read_only != wanted.read_only).then(|| format!("{}, not {}", how(self.read_only), how(wanted.read_only)))
    }
}

/// What is in the way of an attachment.
enum InTheWay {
    /// Nothing.
    Nothing,
    /// It is there already.
    Same(Attachment),
    /// One that ends.
    Ending(Attachment),
}

fn look(name: &str, mut present: Vec<Attachment>, wanted: &Attachment) -> Result<InTheWay, VolumeError> {
    // What is to be said of this node is said first.
    present.sort_by_key(|other| !other.is_of_node_of(wanted));
    for other in present {
        let here = other.is_of_node_of(wanted);
        match (here, &other.ends_at) {
            (true, None) => {
                let Some(difference) = other.difference(wanted) else { return Ok(InTheWay::Same(other)) };
                let (name, node) = (name.into(), other.node);
                return Err(VolumeError::AttachedOtherwise { name, node, difference });
            }
            (false, None) if other.excludes(wanted) => {
                let (name, node, access) = (name.into(), other.node_for(&wanted.driver), other.access.to_string());
                return Err(VolumeError::AttachedElsewhere { name, node, access });
            }
            (_, Some(_)) if here || other.excludes(wanted) => return Ok(InTheWay::Ending(other)),
            (false, _) | (true, Some(_)) => {}
        }
    }
    Ok(InTheWay::Nothing)
}

impl<C: Cluster> Volumes<C> {
    /// Gives a node the right to mount a volume. When this returns, nobody who had a right that excludes this one changes a byte any more.
    ///
    /// The same again returns the same attachment, as often as it is asked for.
    ///
    /// # Errors
    /// [`VolumeError::NoVolume`], [`VolumeError::Foreign`], [`VolumeError::NoNode`] if no such node has been [registered](Volumes::register_node),
    /// [`VolumeError::AttachedElsewhere`], [`VolumeError::AttachedOtherwise`], [`VolumeError::TooMany`].
    pub async fn attach(
        &self,
        name: &str,
        node: &str,
        access: Access,
        read_only: bool,
    ) -> Result<Attachment, VolumeError> {
        self.attach_as(name, node, access, read_only, None).await
    }

    /// The same, of a volume that has one user in its whole life: mounts under the attachment say that they are `instance`, by which an
    /// administrator finds that user.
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
        self.attach_among(name, node, (access, read_only || access.is_read_only()), instance, |_| true).await
    }

    /// Attaches a node as a guest: whatever other nodes have, and without fencing them. The caller must keep the volume's users off the
    /// mount until [`Volumes::take_over`] has returned.
    ///
    /// # Errors
    /// As [`Volumes::attach`], but never [`VolumeError::AttachedElsewhere`].
    pub async fn attach_guest(&self, name: &str, node: &str, read_only: bool) -> Result<Attachment, VolumeError> {
        let is_own = |other: &Attachment| other.driver == self.driver() && other.node == node;
        self.attach_among(name, node, (Access::MultiNodeMultiWriter, read_only), None, is_own).await
    }

    /// Fences the single-node holder of a volume and makes a guest the holder. The guest keeps its instance and `generation`, so its
    /// mount goes on. Other guests stay. Does nothing more for a node that is the holder already.
    ///
    /// # Errors
    /// [`VolumeError::NotAttached`] if the node has no attachment of that generation; then no other node is fenced.
    pub async fn take_over(&self, name: &str, node: &str, generation: u64) -> Result<Attachment, VolumeError> {
        let _turn = self.turn(name).await?;
        loop {
            let facts = self.get(name).await?;
            let Some(own) = self.attachment_in(&facts, node)?.filter(|own| own.generation == generation) else {
                let more = format!(" with generation {generation} any more");
                return Err(VolumeError::NotAttached { name: name.into(), node: node.into(), more });
            };
            if own.access.is_single_node() {
                return Ok(own);
            }
            let mut book = Book::of(&facts);
            let holders: Vec<_> =
                book.attachments()?.into_iter().filter(|other| other.access.is_single_node()).collect();
            if holders.is_empty() {
                // The compare-and-set lets one guest in; the next one finds it as the holder.
                let holder = Attachment { access: Access::SingleNodeMultiWriter, ..own };
                book.put(&holder);
                if self.relabel(&facts, book).await? {
                    return Ok(holder);
                }
            }
            for holder in holders {
                tracing::info!(volume = name, from = holder.node, "taking over; the former holder is fenced");
                self.detach_all(name, |other| other.generation == holder.generation).await?;
            }
        }
    }

    /// Attaches a node, heeding only the present attachments that `counts` selects.
    async fn attach_among(
        &self,
        name: &str,
        node: &str,
        (access, read_only): (Access, bool),
        instance: Option<&str>,
        counts: impl Fn(&Attachment) -> bool,
    ) -> Result<Attachment, VolumeError> {
        let _turn = self.turn(name).await?;
        let mut facts = self.get(name).await?;
        if !self.is_node(node).await? {
            return Err(VolumeError::NoNode { node: node.into() });
        }
        let name = facts.record.name.clone();
        loop {
            let mut book = Book::of(&facts);
            let mut wanted = Attachment::new((self.driver(), node), access, read_only, book.next_generation()?);
            if let Some(instance) = instance {
                instance.clone_into(&mut wanted.instance);
            }
            let mut present = book.attachments()?;
            let count = present.len();
            present.retain(&counts);
            match look(&name, present, &wanted)? {
                InTheWay::Ending(ending) => self.end(&facts, ending).await?,
                InTheWay::Same(attachment) => {
                    // Whoever recorded it may have been cut off before it did this.
                    self.fence_before(&facts, &attachment, attachment.generation).await?;
                    return Ok(attachment);
                }
                InTheWay::Nothing => {
                    book.put(&wanted);
                    if !book.fits() {
                        return Err(VolumeError::TooMany { name, nodes: count });
                    }
                    if self.relabel(&facts, book).await? {
                        self.fence_before(&facts, &wanted, wanted.generation).await?;
                        return Ok(wanted);
                    }
                }
            }
            facts = self.get(&name).await?;
        }
    }

    /// Takes the right to mount a volume from a node (from all of this orchestrator, if none is named), and fences what is still mounted under
    /// it. A volume that is not there, or not attached to that node, is as it should be.
    ///
    /// # Errors
    /// When the cluster does not answer, or cannot fence yet: ask again.
    pub async fn detach(&self, name: &str, node: Option<&str>) -> Result<(), VolumeError> {
        let _turn = self.turn(name).await?;
        let which = |other: &Attachment| other.driver == self.driver() && node.is_none_or(|node| node == other.node);
        self.detach_all(name, which).await
    }

    pub(crate) async fn detach_all(&self, name: &str, which: impl Fn(&Attachment) -> bool) -> Result<(), VolumeError> {
        while let Some(facts) = self.find(name).await? {
            let mut book = Book::of(&facts);
            let Some(mut attachment) = book.attachments()?.into_iter().find(&which) else { return Ok(()) };
            if attachment.ends_at.is_none() {
                attachment.ends_at = Some(book.next_generation()?);
                book.put(&attachment);
                if !self.relabel(&facts, book).await? {
                    continue;
                }
            }
            self.end(&facts, attachment).await?;
        }
        Ok(())
    }

    /// Fences what is left of an attachment that ends, and strikes it.
    async fn end(&self, facts: &VolumeFacts, ending: Attachment) -> Result<(), VolumeError> {
        let at = ending.ends_at.expect("on record as one that ends");
        self.fence_before(facts, &ending, at).await?;
        while let Some(facts) = self.find(&facts.record.name).await? {
            let mut book = Book::of(&facts);
            if !book.attachments()?.contains(&ending) {
                break;
            }
            book.remove(&ending);
            if self.relabel(&facts, book).await? {
                tracing::info!(volume = facts.record.name, node = ending.node, "detached, and what was left is fenced");
                break;
            }
        }
        Ok(())
    }

    async fn fence_before(&self, facts: &VolumeFacts, of: &Attachment, generation: u64) -> Result<(), VolumeError> {
        let raised = self.cluster().raise_generation(facts.record.id, &of.instance, generation).await;
        raised.map_err(|refusal| refusal.about(&facts.record.name))
    }

    /// The attachment of a volume to a node: what it may mount, and as whom.
    ///
    /// # Errors
    /// [`VolumeError::NoVolume`], [`VolumeError::NotAttached`].
    pub async fn attachment(&self, name: &str, node: &str) -> Result<Attachment, VolumeError> {
        let not = || VolumeError::NotAttached { name: name.into(), node: node.into(), more: String::new() };
        self.attachment_in(&self.get(name).await?, node)?.ok_or_else(not)
    }

    /// The same, of a volume that was looked up.
    pub(crate) fn attachment_in(&self, facts: &VolumeFacts, node: &str) -> Result<Option<Attachment>, VolumeError> {
        let found = Book::of(facts).attachment(self.driver(), node)?;
        Ok(found.filter(|attachment| attachment.ends_at.is_none()))
    }

    /// The attachments of a volume to this orchestrator's nodes, without those that end.
    ///
    /// # Errors
    /// [`VolumeError::Broken`] when its labels cannot be read.
    pub fn attachments(&self, facts: &VolumeFacts) -> Result<Vec<Attachment>, VolumeError> {
        let (present, broken) = self.attachments_readable(facts);
        broken.map_or(Ok(present), Err)
    }

    /// The same, as far as it can be read, and what of it cannot: for those who look at many volumes.
    pub fn attachments_readable(&self, facts: &VolumeFacts) -> (Vec<Attachment>, Option<VolumeError>) {
        let (mut present, mut broken) = (Vec::new(), None);
        for each in Book::of(facts).attachments_each() {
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
