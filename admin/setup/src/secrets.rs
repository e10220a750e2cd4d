//! `holdfast secrets`: packs the files of a cluster's directory into Kubernetes Secrets.

use crate::layout;
use crate::pods::Pods;
use anyhow::{Context, Result, ensure};
use holdfast_args::ServerKind;
use holdfast_client::ClusterFile;
use holdfast_metadata_server::SEED;
use serde_json::{Value, json};
use std::path::Path;

/// The files in a server's directory, apart from its data.
const FILES: [&str; 4] = ["config.toml", "ca.pem", "cert.pem", "key.pem"];
/// Kubernetes' size limit for a Secret.
const SECRET_BYTES_MAX: usize = 1 << 20;

/// The annotations of an object that no template contains, and that the cluster cannot do without. Argo CD would take
/// it for a leftover, because it has the release's label.
pub fn protection() -> Value {
    json!({
        "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
        "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
    })
}

/// Packs the files that a cluster's pods need into Secrets. File `A/B` gets the key `A.B`, as keys allow no slash.
///
/// # Errors
/// If a file cannot be read, or the cluster was not created for Kubernetes.
pub fn pack(directory: &Path) -> Result<Value> {
    let file = ClusterFile::load(&directory.join(layout::CLUSTER_FILE))?;
    let pods = file.metadata.iter().find_map(|server| Pods::of_address(&server.address));
    let pods = pods.with_context(|| {
        format!(
            "the cluster in {} was not created for Kubernetes; create one with `holdfast init --kubernetes NAMESPACE`",
            directory.display()
        )
    })?;
    let mut items = Vec::new();
    for kind in ServerKind::ALL {
        let mut data = serde_json::Map::new();
        for config in layout::servers(directory, kind.name())? {
            let at = config.parent().context("config.toml has no parent directory")?;
            // Of several servers at one pod's address, the last has replaced the others.
            let (id, ordinal) = identify(&std::fs::read_to_string(&config)?)?;
            let pod = pods.name(kind, ordinal.unwrap_or(id));
            for file in FILES {
                put(&mut data, format!("{pod}.{file}"), &at.join(file))?;
            }
            if at.join(SEED).is_file() {
                put(&mut data, format!("{pod}.{SEED}"), &at.join(SEED))?;
            }
        }
        items.push(secret(&pods, kind.name(), data)?);
    }
    let mut data = serde_json::Map::new();
    put(&mut data, layout::CLUSTER_FILE.into(), &directory.join(layout::CLUSTER_FILE))?;
    for role in ["client", "admin"] {
        for file in &FILES[1..] {
            put(&mut data, format!("{role}.{file}"), &directory.join(role).join(file))?;
        }
    }
    items.push(secret(&pods, "csi", data)?);
    Ok(json!({ "apiVersion": "v1", "kind": "List", "items": items }))
}

/// Packs the certificate authority into a Secret of its own.
pub fn pack_authority(directory: &Path, pods: &Pods) -> Result<Value> {
    let mut data = serde_json::Map::new();
    for file in ["ca.pem", "ca.key"] {
        put(&mut data, file.into(), &directory.join("ca").join(file))?;
    }
    let next = directory.join("ca/next.key");
    if next.is_file() {
        put(&mut data, "next.key".into(), &next)?;
    }
    secret(pods, "authority", data)
}

/// The id in a server's config.toml, and the ordinal of its pod if it runs in one.
pub fn identify(config: &str) -> Result<(u64, Option<u64>)> {
    #[derive(serde::Deserialize)]
    struct Server {
        id: u64,
        address: String,
    }
    let server: Server = toml::from_str(config).context("cannot read a server's config.toml")?;
    Ok((server.id, Pods::ordinal(&server.address)))
}

fn put(data: &mut serde_json::Map<String, Value>, key: String, path: &Path) -> Result<()> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    data.insert(key, text.into());
    Ok(())
}

fn secret(pods: &Pods, kind: &str, data: serde_json::Map<String, Value>) -> Result<Value> {
    let Pods { release, namespace } = pods;
    let bytes: usize = data.iter().map(|(key, text)| key.len() + text.as_str().map_or(0, str::len)).sum();
    ensure!(
        bytes < SECRET_BYTES_MAX,
        "the {kind} servers' files total {bytes} bytes, which exceeds the 1 MiB limit of a Secret"
    );
    let name = format!("{release}-{kind}");
    let labels = json!({ "app.kubernetes.io/name": "holdfast", "app.kubernetes.io/instance": release });
    Ok(json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": name, "namespace": namespace, "labels": labels, "annotations": protection() },
        "stringData": data,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::DATA;
    use holdfast_args::Sizes;
    use holdfast_config::{Checked as _, Span};
    use holdfast_metadata_server::config as metadata;
    use holdfast_storage_server::config as storage;
    use std::time::Duration;

    #[test]
    fn secrets_contain_server_files_and_only_metadata_servers_get_the_ca_key() {
        let folder = tempfile::tempdir().expect("a folder");
        let pods = Pods::new("holdfast", "files").expect("valid names");
        let sizes = Sizes { metadata: 3, storage: 3, replicas: 3 };
        let places = layout::Places::Pods(&pods);
        let plan = layout::Plan {
            sizes: &sizes,
            groups: 8,
            out_after: Span(Duration::from_secs(600)),
            places,
            encryption: None,
        };
        layout::create(folder.path(), &plan).expect("create the cluster");
        let file = ClusterFile::load(&folder.path().join(layout::CLUSTER_FILE)).expect("a valid cluster file");
        let authority = crate::signing::local_authority(folder.path(), file.cluster).expect("opened");
        let issued = |role| authority.issue(holdfast_rpc::PeerIdentity { role, id: 4 }).expect("issued");
        let node = issued(holdfast_rpc::Role::Storage);
        let server = issued(holdfast_rpc::Role::Metadata);
        layout::add_storage(folder.path(), &file, 4, &pods.address(ServerKind::Storage, 4), &[], &node).expect("added");
        let (server_id, shard) = (holdfast_types::ServerId(4), holdfast_types::ShardId::VOLUMES);
        let new = holdfast_wire::shards::NewServer {
            server: server_id,
            address: pods.address(ServerKind::Metadata, 4),
            shard,
            founds: false,
        };
        layout::add_metadata(folder.path(), &file, &new, &server).expect("added");
        let list = pack(folder.path()).expect("pack the Secrets");
        let key = std::fs::read_to_string(folder.path().join("ca/ca.key")).expect("the file exists");
        let has_key = |n: usize| list["items"][n].to_string().contains(key.lines().nth(1).expect("a key"));
        assert_eq!([0, 1, 2].map(has_key), [true, false, false]);
        let names: Vec<&str> = (0..3).map(|n| list["items"][n]["metadata"]["name"].as_str().expect("a name")).collect();
        assert_eq!(names, ["holdfast-metadata", "holdfast-storage", "holdfast-csi"]);
        for (number, how) in [(1, metadata::Start::Form), (4, metadata::Start::Join)] {
            let text = list["items"][0]["stringData"][format!("holdfast-metadata-{number}.config.toml")].as_str();
            let config: metadata::Config = toml::from_str(text.expect("the file exists")).expect("a configuration");
            config.validate().unwrap_or_else(|invalid| panic!("{}: {}", invalid.key, invalid.reason));
            assert_eq!((config.listens_on(), config.data.as_path()), ("[::]:4100", Path::new(DATA)));
            assert_eq!(config.first_start.expect("allowed").how, how);
        }
        let text = list["items"][1]["stringData"]["holdfast-storage-4.config.toml"].as_str().expect("the file exists");
        let config: storage::Config = toml::from_str(text).expect("a configuration");
        config.validate().unwrap_or_else(|invalid| panic!("{}: {}", invalid.key, invalid.reason));
        assert_eq!((config.listens_on(), config.disks[0].path.as_path()), ("[::]:4200", Path::new(DATA)));
    }
}
