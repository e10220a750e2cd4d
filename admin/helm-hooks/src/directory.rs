//! A release's cluster directory, which lives in Secrets and is unpacked into scratch space while a hook runs.
//!
//! Besides the three Secrets of `holdfast secrets` there is `RELEASE-authority`, with the key that signs new servers.
//! No pod mounts it. A cluster from `holdfast init` lacks it; its owner keeps the directory, and a hook only drops
//! removed storage nodes from the Secrets.

use crate::claims;
use anyhow::{Context, Result, ensure};
use holdfast_args::{HelmRotations, HelmServers, ServerKind, Sizes};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_config::Span;
use holdfast_kubernetes::hooks::{Files, Kubernetes};
use holdfast_metadata_server::SEED;
use holdfast_metadata_server::config::Config;
use holdfast_setup::pods::Pods;
use holdfast_setup::{layout, secrets, signing};
use holdfast_types::ShardId;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The defaults of `holdfast init`.
const REPLICAS: u32 = 3;
const GROUPS: u32 = 256;
const OUT_AFTER: Span = Span(Duration::from_mins(10));

/// The unpacked directory.
pub struct Directory<'a> {
    kubernetes: &'a Kubernetes,
    pods: Pods,
    path: PathBuf,
}

impl<'a> Directory<'a> {
    /// Unpacks the release's Secrets. If it has none yet, creates a new cluster in them and returns `None`.
    pub async fn open(kubernetes: &'a Kubernetes, wanted: &HelmServers) -> Result<Option<Self>> {
        let release = &wanted.release;
        let pods = Pods::new(release, kubernetes.namespace())?;
        let directory = Self { kubernetes, pods, path: wanted.scratch.clone() };
        // Releases up to 0.4.0 did not protect these. It comes first, because the rest may refuse.
        for kind in ["authority", "metadata", "storage", "csi"] {
            kubernetes.annotate_secret(&format!("{release}-{kind}"), &secrets::protection()).await?;
        }
        claims::protect(kubernetes, &directory.pods).await?;
        let mut found = BTreeMap::new();
        let mut missing = Vec::new();
        for kind in ["metadata", "storage", "csi"] {
            match kubernetes.secret(&format!("{release}-{kind}")).await? {
                Some(files) => drop(found.insert(kind, files)),
                None => missing.push(format!("{release}-{kind}")),
            }
        }
        if !missing.is_empty() {
            // Without disks, Secrets can only be the remains of an interrupted first run.
            let mut disks = kubernetes.claims().await?;
            disks.retain(|claim| directory.pods.is_claim(claim));
            ensure!(
                disks.is_empty(),
                "the servers have disks ({}), but the Secret {} is missing; restore it from a backup, or delete \
                 these claims and all their data to start a new cluster",
                disks.join(", "),
                missing.join(" and ")
            );
            directory.create(wanted).await?;
            return Ok(None);
        }
        let authority = kubernetes.secret(&format!("{release}-authority")).await?;
        found.extend(authority.map(|files| ("authority", files)));
        found.iter().try_for_each(|(kind, files)| unpack(&directory.path, kind, files))?;
        holdfast_admin::upgrade::refuse_too_old(&Cluster::connect(&directory.cluster_file()?)?).await?;
        directory.share_key().await?;
        Ok(Some(directory))
    }

    /// Gives the signing key to the metadata servers of a cluster that release 0.1.0 created.
    async fn share_key(&self) -> Result<()> {
        let servers: Vec<PathBuf> = layout::servers(&self.path, "metadata")?;
        if !self.has_authority() || servers.iter().any(|config| config.with_file_name(SEED).exists()) {
            return Ok(());
        }
        let authority = signing::local_authority(&self.path, self.cluster_file()?.cluster)?;
        servers.iter().filter_map(|config| config.parent()).try_for_each(|server| signing::seed(server, &authority))?;
        self.save().await
    }

    async fn create(&self, wanted: &HelmServers) -> Result<()> {
        ensure!(
            wanted.rotations == HelmRotations::default(),
            "a new cluster has no authority to rotate; set ca.rotate, ca.finish and ca.force to 0"
        );
        ensure!(
            wanted.shards.0 == 1,
            "a new cluster has one shard; set metadata.shards to 1, and raise it once the cluster runs"
        );
        let sizes =
            Sizes { metadata: wanted.metadata, storage: wanted.storage, replicas: REPLICAS.min(wanted.storage) };
        let places = layout::Places::Pods(&self.pods);
        let plan = layout::Plan { sizes: &sizes, groups: GROUPS, out_after: OUT_AFTER, places, encryption: None };
        layout::create(&self.path, &plan).context("cannot create a cluster with these values")?;
        self.save_authority().await?;
        self.save().await?;
        println!("created a new cluster{}", plan.warning().map(|warning| format!("; {warning}")).unwrap_or_default());
        Ok(())
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn pods(&self) -> &Pods {
        &self.pods
    }

    /// Whether the Secrets are the only copy of the directory, and hold the authority's key.
    pub fn has_authority(&self) -> bool {
        self.path.join("ca/ca.key").is_file()
    }

    /// The cluster file, with the administrator's certificate.
    pub fn cluster_file(&self) -> Result<ClusterFile> {
        let mut file = ClusterFile::load(&self.path.join(layout::CLUSTER_FILE))?;
        layout::prefer_admin_certificate(&mut file);
        Ok(file)
    }

    /// The id in each pod's configuration, by ordinal.
    pub fn configured(&self, kind: ServerKind) -> Result<BTreeMap<u64, u64>> {
        let mut ids = BTreeMap::new();
        for path in layout::servers(&self.path, kind.name())? {
            let (id, ordinal) = secrets::identify(&std::fs::read_to_string(path)?)?;
            ids.extend(ordinal.map(|ordinal| (ordinal, id)));
        }
        Ok(ids)
    }

    /// The shard in each metadata pod's configuration, by ordinal.
    pub fn shards(&self) -> Result<BTreeMap<u64, ShardId>> {
        let mut shards = BTreeMap::new();
        for path in layout::servers(&self.path, "metadata")? {
            let config: Config = toml::from_str(&std::fs::read_to_string(path)?)?;
            shards.extend(Pods::ordinal(&config.address).map(|ordinal| (ordinal, config.shards()[1])));
        }
        Ok(shards)
    }

    /// Writes `ca/` back.
    pub async fn save_authority(&self) -> Result<()> {
        Ok(self.kubernetes.put_secret(&secrets::pack_authority(&self.path, &self.pods)?).await?)
    }

    /// Writes the rest of the directory back. Without the authority, only the storage nodes can have changed.
    pub async fn save(&self) -> Result<()> {
        let packed = secrets::pack(&self.path)?;
        for secret in packed["items"].as_array().context("the Secrets are not a list")? {
            let is_storage = secret["metadata"]["name"].as_str().is_some_and(|name| name.ends_with("-storage"));
            if is_storage || self.has_authority() {
                self.kubernetes.put_secret(secret).await?;
            }
        }
        Ok(())
    }
}

/// Writes one Secret's files where `holdfast init` has them.
fn unpack(directory: &Path, kind: &str, files: &Files) -> Result<()> {
    for (key, bytes) in files {
        let (folder, file) = match (kind, key.split_once('.')) {
            ("authority", _) => ("ca".to_owned(), key.as_str()),
            ("csi", Some((role @ ("client" | "admin"), file))) => (role.to_owned(), file),
            ("metadata" | "storage", Some((pod, file))) => {
                let config = files.get(&format!("{pod}.config.toml"));
                let config = config.with_context(|| format!("the Secret has {key}, but no {pod}.config.toml"))?;
                (format!("{kind}-{}", secrets::identify(&String::from_utf8_lossy(config))?.0), file)
            }
            _ => (String::new(), key.as_str()),
        };
        let folder = directory.join(folder);
        std::fs::create_dir_all(&folder)?;
        std::fs::write(folder.join(file), bytes).with_context(|| format!("cannot unpack {key}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn a_replacement_takes_over_its_pods_keys_and_survives_the_round_trip() {
        let first = tempfile::tempdir().expect("a folder");
        let second = tempfile::tempdir().expect("a folder");
        let pods = Pods::new("holdfast", "files").expect("valid names");
        let sizes = Sizes { metadata: 3, storage: 3, replicas: 3 };
        let plan = layout::Plan {
            encryption: None,
            sizes: &sizes,
            groups: 8,
            out_after: OUT_AFTER,
            places: layout::Places::Pods(&pods),
        };
        layout::create(first.path(), &plan).expect("create the cluster");
        let file = ClusterFile::load(&first.path().join(layout::CLUSTER_FILE)).expect("a cluster file");
        let add = |directory: &Path, id, ordinal| {
            let who = holdfast_rpc::PeerIdentity { role: holdfast_rpc::Role::Storage, id };
            let issued = signing::or_local(None, directory, file.cluster, who).expect("the authority signs");
            layout::add_storage(directory, &file, id, &pods.address(ServerKind::Storage, ordinal), &[], &issued)
                .expect("added");
        };
        add(first.path(), 102, 2);
        let packed = secrets::pack(first.path()).expect("packed");
        let config = packed["items"][1]["stringData"]["holdfast-storage-2.config.toml"].as_str().expect("a file");
        assert!(config.contains("id = 102") && config.contains("/data-102"), "{config}");

        let authority = secrets::pack_authority(first.path(), &pods).expect("packed");
        let all = packed["items"].as_array().expect("a list").iter().chain([&authority]);
        for (kind, secret) in ["metadata", "storage", "csi", "authority"].into_iter().zip(all) {
            let bytes = |(key, text): (&String, &Value)| (key.clone(), text.as_str().expect("text").into());
            let files = secret["stringData"].as_object().expect("files").iter().map(bytes).collect();
            unpack(second.path(), kind, &files).expect("unpacked");
        }
        assert_eq!(secrets::pack(second.path()).expect("packed"), packed);
        add(second.path(), 4, 4);
    }
}
