//! What storage nodes keep about ended rights, so that a metadata restore revives none. Feature level 6.

use crate::credential::CredentialId;
use crate::extensions::Extensions;
use crate::retirement::KeyId;
use holdfast_types::{MapVersion, NodeId, ServerId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Whom the cluster admits, and whom no longer. Each revocation and removal raises the map's version, so this knows of
/// all that a backup with a lower version has missed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations {
    /// The map's version. 0 if the node has no record.
    pub version: MapVersion,
    /// The valid credentials. Unlike the ended ones, they are bounded.
    pub valid: BTreeSet<CredentialId>,
    /// The names of the permanent administrators that an operator has created. One may have revoked all older ones.
    pub administrators: BTreeMap<CredentialId, String>,
    /// The hosts with a valid credential, each with the SHA-256 of its secret.
    pub members: BTreeMap<u64, String>,
    /// The hosts that have left or were removed.
    pub departed: BTreeMap<u64, DepartedHost>,
    /// The removed storage nodes.
    pub nodes_gone: BTreeSet<NodeId>,
    /// The removed metadata servers.
    pub servers_gone: BTreeSet<ServerId>,
    /// The cluster's signing keys, oldest first. All but the last are retired.
    pub authorities: Vec<KeyId>,
    /// None so far.
    pub extensions: Extensions,
}

/// A host that has left or was removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DepartedHost {
    /// The SHA-256 of its secret, with which it can still learn of its departure.
    pub secret: String,
    /// `HOST:PORT` of its storage node. Empty if it only mounted.
    pub storage_address: String,
    /// Whether the cluster has removed its servers.
    pub has_left: bool,
    /// Whether it has ever had a signing key.
    pub has_voted: bool,
}
