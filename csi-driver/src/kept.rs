//! The node driver's local files. They hold secrets, and state that the driver needs while the cluster is unavailable.
//! All other state is in the cluster.
//!
//! ```text
//! STATE/inline/DIGEST           marks an inline volume: its id, then `published` once a pod may use it. Exists from
//!                               before the volume's creation until its deletion, also across reboots
//! STATE/inline/complete-DIGEST  all of this node's inline volumes in this cluster are marked, including those from a
//!                               release without markers or from another STATE. Until then, any volume may be inline
//!                               and in use
//! RUN/credentials/DIGEST/       a mount's credentials from a secret, and a `cluster.toml` that names them. Kept while the
//!                               mount exists, because each new worker reads them. RUN is normally in memory
//! ```
//!
//! Only root can read them. No part of a secret appears in an error or a log.

use holdfast_client::{Cluster, ClusterFile, TlsFiles};
use holdfast_volume::digest;
use std::collections::HashMap;
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use tonic::Status;

/// The keys under which a secret may hold a PEM certificate and its private key: ours, and those of a Kubernetes TLS
/// secret.
const CERTIFICATE: [&str; 2] = ["certificate", "tls.crt"];
const KEY: [&str; 2] = ["key", "tls.key"];
/// The name of the cluster file in a mount's credentials directory.
const CLUSTER_FILE: &str = "cluster.toml";

/// A certificate with its key.
pub(crate) struct Credentials {
    certificate: String,
    key: String,
}

impl Credentials {
    /// Extracts the credentials of a secret. It may hold other keys, and need not hold credentials.
    pub(crate) fn of(secret: &HashMap<String, String>) -> Result<Option<Self>, Status> {
        let find = |names: [&str; 2]| names.into_iter().find_map(|name| secret.get(name)).cloned();
        match (find(CERTIFICATE), find(KEY)) {
            (None, None) => Ok(None),
            (Some(certificate), Some(key)) => Ok(Some(Self { certificate, key })),
            (Some(_), None) | (None, Some(_)) => Err(Status::invalid_argument(format!(
                "secrets: give both {} and {}, or neither",
                CERTIFICATE[0], KEY[0]
            ))),
        }
    }
}

/// The directories of inline markers and of credentials.
#[derive(Clone, Debug)]
pub(crate) struct KeptDirectories {
    inline: PathBuf,
    complete: PathBuf,
    credentials: PathBuf,
    /// The cluster's addresses and authority.
    cluster: ClusterFile,
}

fn failed(what: &str, path: &Path, error: &io::Error) -> Status {
    // A retryable code, because a full disk may get free space again.
    Status::unavailable(format!("cannot {what} {}: {error}", path.display()))
}

fn make(directory: &Path) -> Result<(), Status> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    made.map_err(|error| failed("create", directory, &error))
}

fn write(path: &Path, text: &[u8]) -> Result<(), Status> {
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| file.write_all(text).and_then(|()| file.sync_all()));
    written.map_err(|error| failed("write", path, &error))
}

/// The marker's content once a pod may use the inline volume.
fn published(id: &str) -> String {
    format!("{id}\npublished\n")
}

fn remove_directory(directory: &Path) {
    match std::fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(at = %directory.display(), %error, "directory left behind");
        }
        _ => {}
    }
}

impl KeptDirectories {
    /// The files of one node of a cluster. `state` must survive a reboot; `run` need not.
    pub(crate) fn new(state: &Path, run: &Path, cluster: ClusterFile, node: &str) -> Self {
        let inline = state.join("inline");
        let complete = inline.join(format!("complete-{}", digest(&format!("{}/{node}", cluster.cluster))));
        Self { inline, complete, credentials: run.join("credentials"), cluster }
    }

    fn marker(&self, id: &str) -> PathBuf {
        self.inline.join(digest(id))
    }

    /// Writes a marker file durably.
    fn mark(&self, file: &Path, text: &str) -> Result<(), Status> {
        make(&self.inline)?;
        write(file, text.as_bytes())?;
        let synced = std::fs::File::open(&self.inline).and_then(|directory| directory.sync_all());
        synced.map_err(|error| failed("sync", &self.inline, &error))
    }

    /// Durably marks an inline volume before it is created. Returns whether a pod may be using it already.
    pub(crate) fn begin_inline(&self, id: &str) -> Result<bool, Status> {
        if self.is_published(id)? {
            return Ok(true);
        }
        if !self.is_complete() {
            self.publish_inline(id)?;
            return Ok(true);
        }
        self.mark(&self.marker(id), id)?;
        Ok(false)
    }

    /// Durably records that a pod may use the inline volume.
    pub(crate) fn publish_inline(&self, id: &str) -> Result<(), Status> {
        // Rewriting the marker would truncate it for a moment.
        if self.is_published(id)? { Ok(()) } else { self.mark(&self.marker(id), &published(id)) }
    }

    fn is_published(&self, id: &str) -> Result<bool, Status> {
        let marker = self.marker(id);
        match std::fs::read(&marker) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(failed("read", &marker, &error)),
            Ok(text) => Ok(text == published(id).as_bytes()),
        }
    }

    /// Durably marks `ids` as all of this node's inline volumes. From then on, a volume without a marker is not inline.
    pub(crate) fn complete(&self, ids: &[String]) -> Result<(), Status> {
        for id in ids {
            self.publish_inline(id)?;
        }
        self.mark(&self.complete, "")
    }

    /// Whether all inline volumes of this node are marked.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete.exists()
    }

    /// Whether there may be an inline volume of that id.
    pub(crate) fn is_inline(&self, id: &str) -> bool {
        // If in doubt, return true, so that the caller asks the cluster.
        !self.is_complete() || self.marker(id).try_exists().unwrap_or(true)
    }

    /// Removes the marker of a deleted inline volume.
    pub(crate) fn end_inline(&self, id: &str) {
        let marker = self.marker(id);
        match std::fs::remove_file(&marker) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(at = %marker.display(), %error, "file left behind");
            }
            _ => {}
        }
    }

    fn directory(&self, at: &Path) -> PathBuf {
        self.credentials.join(digest(&at.to_string_lossy()))
    }

    /// Stores or replaces the credentials of the mount at `at`. They must be valid for this cluster.
    pub(crate) fn keep(&self, at: &Path, own: &Credentials) -> Result<(), Status> {
        let directory = self.directory(at);
        let new = directory.with_extension("new");
        remove_directory(&new);
        make(&new)?;
        let kept = self.write_credentials(&new, own).and_then(|()| {
            // If the mount starts a worker before the rename, it waits until the credentials are back.
            remove_directory(&directory);
            std::fs::rename(&new, &directory).map_err(|error| failed("rename", &new, &error))
        });
        if kept.is_err() {
            remove_directory(&new);
        }
        kept
    }

    fn write_credentials(&self, directory: &Path, own: &Credentials) -> Result<(), Status> {
        let authority = &self.cluster.tls.authority;
        let authority = std::fs::read(authority).map_err(|error| failed("read", authority, &error))?;
        let names = TlsFiles { authority: "ca.pem".into(), certificate: "cert.pem".into(), key: "key.pem".into() };
        let description = ClusterFile { tls: names.clone(), ..self.cluster.clone() }.to_toml();
        for (name, text) in [
            (names.authority, &authority[..]),
            (names.certificate, own.certificate.as_bytes()),
            (names.key, own.key.as_bytes()),
            (CLUSTER_FILE.into(), description.as_bytes()),
        ] {
            write(&directory.join(name), text)?;
        }
        let unusable = |reason: String| Status::invalid_argument(format!("secrets: {reason}"));
        let file = ClusterFile::load(&directory.join(CLUSTER_FILE)).map_err(|error| unusable(error.to_string()))?;
        // Only validates the credentials; nothing is sent.
        Cluster::connect(&file).map_err(|error| unusable(error.to_string()))?;
        Ok(())
    }

    /// The cluster file for the mount at `at`, if that mount has its own credentials.
    pub(crate) fn cluster_file(&self, at: &Path) -> Option<PathBuf> {
        Some(self.directory(at).join(CLUSTER_FILE)).filter(|file| file.exists())
    }

    /// Removes the credentials of a mount that is gone.
    pub(crate) fn forget(&self, at: &Path) {
        remove_directory(&self.directory(at));
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use holdfast_client::MetadataAddress;
    use holdfast_rpc::ca::{Authority, Issued};
    use holdfast_rpc::{PeerIdentity, Role};
    use std::os::unix::fs::PermissionsExt;
    use tonic::Code;

    /// Writes the cluster file of a cluster that does not answer.
    pub(crate) fn cluster(folder: &Path, authority: &Authority) -> ClusterFile {
        let own = issued(authority);
        let file = |name: &str, text: &str| {
            std::fs::write(folder.join(name), text).expect("written");
            folder.join(name)
        };
        ClusterFile {
            cluster: holdfast_types::ClusterId(7),
            tls: TlsFiles {
                authority: file("ca.pem", authority.certificate()),
                certificate: file("admin.pem", &own.certificate),
                key: file("admin-key.pem", &own.key),
            },
            metadata: vec![MetadataAddress { id: 1, address: "127.0.0.1:1".into() }],
        }
    }

    fn kept(folder: &Path, authority: &Authority) -> KeptDirectories {
        KeptDirectories::new(&folder.join("state"), &folder.join("run"), cluster(folder, authority), "a")
    }

    pub(crate) fn issued(authority: &Authority) -> Issued {
        authority.issue(PeerIdentity { role: Role::Client, id: 9 }).expect("issued")
    }

    pub(crate) fn secret(names: [&str; 2], from: &Issued) -> HashMap<String, String> {
        let texts = [from.certificate.clone(), from.key.clone()];
        names.map(str::to_owned).into_iter().zip(texts).collect()
    }

    #[test]
    fn inline_volumes_are_known_offline_and_after_a_restart() {
        let folder = tempfile::tempdir().expect("a folder");
        let authority = Authority::create(holdfast_types::ClusterId(7)).expect("keys");
        let first = kept(folder.path(), &authority);
        first.complete(&[]).expect("kept");
        assert!(!first.is_inline("csi-1"));
        assert!(!first.begin_inline("csi-1").expect("kept"));
        assert!(!first.begin_inline("csi-1").expect("the same again"), "no pod uses it yet");
        first.publish_inline("csi-1").expect("kept");
        let next = kept(folder.path(), &authority);
        assert!(next.is_inline("csi-1") && !next.is_inline("csi-2"));
        assert!(next.begin_inline("csi-1").expect("kept"), "a pod may use it");
        next.end_inline("csi-1");
        next.end_inline("csi-1");
        assert!(!first.is_inline("csi-1"));
    }

    #[test]
    fn any_volume_may_be_inline_until_all_are_marked() {
        let folder = tempfile::tempdir().expect("a folder");
        let authority = Authority::create(holdfast_types::ClusterId(7)).expect("keys");
        let first = kept(folder.path(), &authority);
        assert!(first.is_inline("csi-1"));
        assert!(first.begin_inline("csi-1").expect("kept"));
        first.complete(&["csi-1".into(), "csi-2".into()]).expect("kept");
        assert!(first.begin_inline("csi-2").expect("kept") && !first.is_inline("csi-3"));
        let file = cluster(folder.path(), &authority);
        let other = KeptDirectories::new(&folder.path().join("state"), &folder.path().join("run"), file, "b");
        assert!(other.is_inline("csi-3"), "another node's volumes are others");
    }

    #[tokio::test]
    async fn credentials_are_root_only_and_last_until_the_unmount() {
        let folder = tempfile::tempdir().expect("a folder");
        let authority = Authority::create(holdfast_types::ClusterId(7)).expect("keys");
        let kept = kept(folder.path(), &authority);
        let at = Path::new("/staging/a");
        assert_eq!(kept.cluster_file(at), None);
        for names in [["certificate", "key"], ["tls.crt", "tls.key"]] {
            let own = Credentials::of(&secret(names, &issued(&authority))).expect("a pair").expect("there");
            kept.keep(at, &own).expect("good ones");
        }
        let file = kept.cluster_file(at).expect("there");
        let read = ClusterFile::load(&file).expect("a description of the cluster");
        assert_eq!(read.metadata, kept.cluster.metadata);
        assert_ne!(read.tls.certificate, kept.cluster.tls.certificate);
        let mode = |path: &Path| path.metadata().expect("there").permissions().mode() & 0o777;
        assert_eq!((mode(file.parent().expect("a directory")), mode(&read.tls.key)), (0o700, 0o600));
        assert_eq!(kept.cluster_file(Path::new("/staging/b")), None, "another mount has others");
        kept.forget(at);
        kept.forget(at);
        assert_eq!(std::fs::read_dir(&kept.credentials).expect("there").count(), 0);
    }

    #[tokio::test]
    async fn invalid_credentials_are_refused_and_valid_ones_kept() {
        let folder = tempfile::tempdir().expect("a folder");
        let authority = Authority::create(holdfast_types::ClusterId(7)).expect("keys");
        let kept = kept(folder.path(), &authority);
        let at = Path::new("/staging/a");
        let good = issued(&authority);
        kept.keep(at, &Credentials::of(&secret(CERTIFICATE_AND_KEY, &good)).expect("a pair").expect("there"))
            .expect("good ones");
        let other = Authority::create(holdfast_types::ClusterId(7)).expect("keys");
        let mixed = Issued { key: issued(&authority).key, ..issued(&authority) };
        let nonsense = Issued { key: "no key at all".into(), ..issued(&authority) };
        for bad in [issued(&other), mixed, nonsense] {
            let own = Credentials::of(&secret(CERTIFICATE_AND_KEY, &bad)).expect("a pair").expect("there");
            let refused = kept.keep(at, &own).expect_err("of no use");
            assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
            assert!(!refused.message().contains(&bad.key), "an error never shows a key");
        }
        let file = ClusterFile::load(&kept.cluster_file(at).expect("there")).expect("sound");
        assert_eq!(std::fs::read_to_string(file.tls.certificate).expect("there"), good.certificate);
        assert_eq!(std::fs::read_dir(&kept.credentials).expect("there").count(), 1);
    }

    const CERTIFICATE_AND_KEY: [&str; 2] = [CERTIFICATE[0], KEY[0]];

    #[test]
    fn a_secret_may_have_extra_keys_but_not_half_a_key_pair() {
        let of = |names: &[&str]| {
            let secret = names.iter().map(|name| ((*name).to_owned(), "x".to_owned())).collect();
            Credentials::of(&secret).map(|found| found.is_some()).map_err(|status| status.code())
        };
        assert_eq!((of(&[]), of(&["password"])), (Ok(false), Ok(false)));
        assert_eq!(of(&["password", "certificate", "key"]), Ok(true));
        for half in ["certificate", "tls.key"] {
            assert_eq!(of(&[half]), Err(Code::InvalidArgument), "{half}");
        }
    }
}
