//! One node's right to mount a volume, and when two such rights conflict.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A volume's access mode, named as in the Container Storage Interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Access {
    /// One node, one target path. Used by orchestrators that lack the single-writer and multi-writer modes below.
    SingleNodeWriter,
    /// One node, one target path, read-only.
    SingleNodeReader,
    /// One node, one target path.
    SingleNodeSingleWriter,
    /// One node, several target paths.
    SingleNodeMultiWriter,
    /// Many nodes, read-only.
    MultiNodeReader,
    /// Many nodes, of which one may write.
    MultiNodeSingleWriter,
    /// Many nodes.
    MultiNodeMultiWriter,
}

impl Access {
    /// Whether at most one node may be attached.
    pub fn is_single_node(self) -> bool {
        match self {
            Self::SingleNodeWriter
            | Self::SingleNodeReader
            | Self::SingleNodeSingleWriter
            | Self::SingleNodeMultiWriter => true,
            Self::MultiNodeReader | Self::MultiNodeSingleWriter | Self::MultiNodeMultiWriter => false,
        }
    }

    /// Whether a node may publish the volume at only one path.
    pub fn is_single_place(self) -> bool {
        matches!(self, Self::SingleNodeWriter | Self::SingleNodeReader | Self::SingleNodeSingleWriter)
    }

    /// Whether a node that is attached with this mode may mount with `wanted`: the same mode or a narrower one. If a
    /// claim lists several modes, Kubernetes attaches it with the widest and mounts it with the first.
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

    /// Whether the mode forbids writes.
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

/// A node's right to mount a volume. Its mounts carry its instance and generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The orchestrator.
    pub driver: String,
    /// The orchestrator's id for the node.
    pub node: String,
    /// The access mode.
    pub access: Access,
    /// Its mounts cannot write.
    pub read_only: bool,
    /// The instance name of its mounts. All single-node attachments of a volume share one, so that a later attachment
    /// fences an earlier one; other attachments have one per node. For a volume with a single user, the caller supplies
    /// that user's name (`Volumes::attach_as`). A guest that has taken a volume over keeps its own instance name.
    pub instance: String,
    /// The generation of its mounts. It rises with every attachment of the volume.
    pub generation: u64,
    /// Set while the attachment ends: its instance's sessions below this generation are being fenced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ends_at: Option<u64>,
}

/// The instance of all single-node attachments.
const SINGLE: &str = "single-node";

impl Attachment {
    pub(crate) fn new(driver: &str, node: &str, access: Access, read_only: bool, generation: u64) -> Self {
        let instance = if access.is_single_node() { SINGLE.to_owned() } else { format!("node/{driver}/{node}") };
        let driver = driver.to_owned();
        let node = node.to_owned();
        Self { driver, node, access, read_only, instance, generation, ends_at: None }
    }

    /// Whether both belong to one node. A host that two orchestrators use is a separate node for each.
    pub(crate) fn is_of_node_of(&self, other: &Self) -> bool {
        self.node == other.node && self.driver == other.driver
    }

    /// The node's name, as shown to users of the orchestrator `driver`.
    pub(crate) fn node_for(&self, driver: &str) -> String {
        if self.driver == driver { self.node.clone() } else { format!("{} of {}", self.node, self.driver) }
    }

    pub(crate) fn writes(&self) -> bool {
        !self.read_only
    }

    /// Whether the two conflict when they are on different nodes.
    pub(crate) fn excludes(&self, other: &Self) -> bool {
        let one_writer = [self, other].iter().any(|a| a.access == Access::MultiNodeSingleWriter);
        self.access.is_single_node() || other.access.is_single_node() || (one_writer && self.writes() && other.writes())
    }

    /// Describes how this attachment differs from the requested one.
    pub(crate) fn difference(&self, wanted: &Self) -> Option<String> {
        if self.access != wanted.access {
            return Some(format!("as {}, not {}", self.access, wanted.access));
        }
        let how = |read_only| if read_only { "read only" } else { "writable" };
        (self.read_only != wanted.read_only).then(|| format!("{}, not {}", how(self.read_only), how(wanted.read_only)))
    }
}
