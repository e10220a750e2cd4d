//! The build that each metadata server and storage node last announced, and the feature levels that they allow.
//!
//! This state is not replicated: every server learns it from its own connections.

use crate::api::Caller;
use holdfast_types::{NodeId, ServerId};
use holdfast_wire::build::Build;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::MetadataError;
use std::collections::BTreeMap;

/// The builds of this server and its peers.
#[derive(Debug)]
pub(crate) struct Builds {
    own: Build,
    metadata: BTreeMap<ServerId, Build>,
    storage: BTreeMap<NodeId, Build>,
}

impl Builds {
    pub(crate) fn new(id: ServerId, own: Build) -> Self {
        Self { own, metadata: [(id, own)].into(), storage: BTreeMap::new() }
    }

    /// Records a connected peer's build. Mounts and administrators do not limit the level and are not recorded.
    pub(crate) fn connected(&mut self, from: Caller, build: Build) {
        match from {
            Caller::Server(id) => drop(self.metadata.insert(id, build)),
            Caller::Storage(id) => drop(self.storage.insert(id, build)),
            Caller::Client | Caller::Admin | Caller::Issued(_) => {}
        }
    }

    /// The build of a server or node, if it has connected since this server started.
    pub(crate) fn of(&self, peer: Caller) -> Option<Build> {
        match peer {
            Caller::Server(id) => self.metadata.get(&id).copied(),
            Caller::Storage(id) => self.storage.get(&id).copied(),
            Caller::Client | Caller::Admin | Caller::Issued(_) => None,
        }
    }

    pub(crate) fn metadata(&self) -> &BTreeMap<ServerId, Build> {
        &self.metadata
    }

    pub(crate) fn storage(&self) -> &BTreeMap<NodeId, Build> {
        &self.storage
    }

    /// The level at which a new pool forms: the highest that every known build speaks.
    pub(crate) fn first_level(&self) -> Level {
        self.metadata
            .values()
            .chain(self.storage.values())
            .map(|build| build.highest)
            .fold(self.own.highest, Level::min)
    }

    /// Checks that a peer may take part in a cluster at `level`.
    ///
    /// # Errors
    /// [`MetadataError::Invalid`] if its build is known and too old.
    pub(crate) fn admit(&self, peer: Caller, level: Level) -> Result<(), MetadataError> {
        let Some(build) = self.of(peer).filter(|build| !build.speaks(level)) else { return Ok(()) };
        let reason = format!(
            "{} runs holdfast {build}, but the cluster was finalized at feature level {level}. Start it with holdfast {}",
            name(peer),
            self.own
        );
        Err(MetadataError::Invalid { reason })
    }

    /// Checks that the level may rise to `to`. `members` lists every recorded server and node, and whether the leader
    /// can reach it.
    ///
    /// # Errors
    /// [`MetadataError::Invalid`], which names every member that is older or unreachable.
    pub(crate) fn may_raise(
        &self,
        to: Level,
        members: impl Iterator<Item = (Caller, bool)>,
    ) -> Result<(), MetadataError> {
        let obstacle = |(peer, heard): (Caller, bool)| match self.of(peer).filter(|_| heard) {
            None => Some(format!("{} is unreachable", name(peer))),
            Some(build) if !build.speaks(to) => Some(format!("{} runs holdfast {build}", name(peer))),
            Some(_) => None,
        };
        let obstacles: Vec<String> = members.filter_map(obstacle).collect();
        if obstacles.is_empty() {
            return Ok(());
        }
        let reason = format!(
            "feature level {to} needs every server up and upgraded, but {}. Upgrade, start or remove them first",
            obstacles.join(", ")
        );
        Err(MetadataError::Invalid { reason })
    }
}

fn name(peer: Caller) -> String {
    match peer {
        Caller::Server(id) => format!("metadata server {}", id.0),
        Caller::Storage(id) => format!("storage node {}", id.0),
        Caller::Client | Caller::Issued(_) => "a mount".into(),
        Caller::Admin => "an administrator".into(),
    }
}
