//! The metadata server's data directory as `holdfast_datadir` sees it. The rest of the server sees only the store.

use crate::config::{Config, Server};
use crate::disk::{self, DiskError};
use crate::history::{self, HISTORY};
use holdfast_datadir::{Keeper, Layout, MARK, Place};
use holdfast_rpc::{Identity, Peer, PeerIdentity, PeerOptions, Role, Transport};
use holdfast_wire::authority::Holder;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The format in an encrypted directory's marker. Earlier releases take it for that of a newer one, and write nothing.
const MARKER_FORMAT: u32 = 1000;

/// What a metadata server keeps in its directory. `owner` goes into the marker.
pub fn layout(owner: &str) -> Layout {
    let marker = format!("format {MARKER_FORMAT} {owner}{MARK}").into();
    Layout { identity: "IDENTITY", marker, is_of_store, kept: &[], after_copy }
}

fn is_of_store(name: &str) -> bool {
    let name = name.trim_end_matches(".new");
    let files = ["IDENTITY", HISTORY, disk::START, disk::RESTORING, "AUTHORITY", "LAUNCHES", "DIRECTORIES"];
    let others = ["renewed.pem", "scheduler", "space-trial"];
    files.contains(&name) || others.contains(&name) || name.starts_with("shard-") || name.starts_with(".partial-")
}

/// The copy replaces its original at once, so the server need not distrust its age.
fn after_copy(original: &Path, copy: &Path) -> io::Result<()> {
    if original.join(HISTORY).exists() && original.join("IDENTITY").exists() {
        history::write(copy, &history::read(original)?)?;
    }
    Ok(())
}

/// The keeper of a server's directory.
pub fn keeper(config: &Config) -> Arc<Keeper> {
    let layout = layout(&format!("cluster {} metadata {}", config.cluster, config.id));
    let place = Place { disk: None, path: config.data.clone(), layout };
    Keeper::new(Holder::Metadata(config.server_id()), config.encryption.clone(), vec![place])
}

/// The configuration whose `data` is the store.
pub(crate) fn of_store(config: &Config) -> Config {
    Config { data: holdfast_datadir::store_of(&config.data), ..config.clone() }
}

/// Opens the unlocked directory for a start. One that the server is going to refuse stays as it is.
pub(crate) fn open(config: &Config, keeper: &Keeper) -> Result<(), DiskError> {
    if holdfast_datadir::is_encrypted(&config.data) || (config.encryption.is_some() && disk::may_start(config)?) {
        keeper.open(None)?;
    }
    Ok(())
}

/// The metadata servers in the cluster file above the server's own directory. It may be newer than the configuration.
fn listed(config: &Config) -> Option<Vec<Server>> {
    #[derive(serde::Deserialize)]
    struct ClusterFile {
        metadata: Vec<Server>,
    }
    let text = std::fs::read_to_string(config.certificate.with_file_name("../cluster.toml")).ok()?;
    Some(toml::from_str::<ClusterFile>(&text).ok()?.metadata)
}

/// Connections to the other servers, for one that cannot read its own list of them yet.
pub(crate) fn others(config: &Config, identity: &Identity) -> Vec<Peer> {
    let connect = |server: &Server| {
        let expected = Some(PeerIdentity { role: Role::Metadata, id: server.id });
        Some(Peer::new(
            identity.clone(),
            Transport::Quic,
            vec![server.address.parse().ok()?],
            expected,
            PeerOptions::quiet(),
        ))
    };
    let mut servers = listed(config).unwrap_or_default();
    servers.extend(config.servers.iter().filter(|server| !servers.contains(server)).cloned().collect::<Vec<_>>());
    servers.iter().filter(|server| server.id != config.id).filter_map(connect).collect()
}
