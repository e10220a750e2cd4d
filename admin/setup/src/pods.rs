//! A cluster in Kubernetes pods: the servers' addresses, and how the files from `holdfast init` reach them.
//!
//! ```text
//! init --kubernetes ──▶ DIR ──secrets──▶ Secret RELEASE-metadata, -storage, -csi ──▶ /etc/holdfast in each pod
//! ```
//!
//! * A StatefulSet with a headless service gives each server a stable name that follows its pod:
//!   `RELEASE-metadata-1.RELEASE-metadata.NAMESPACE.svc`. The id of a pod's first server is its ordinal.
//! * Only the metadata servers mount the certificate authority's key.
//! * `deploy/kubernetes` uses the same names, ports and paths; `tests/deploy` compares them.

use anyhow::{Result, ensure};
use holdfast_args::ServerKind;
use holdfast_metadata_server::config as metadata;
use holdfast_storage_server::config as storage;
use holdfast_types::escape::quote;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Ports are fixed, because each pod has its own network.
const METADATA_PORT: u16 = 4100;
const STORAGE_PORT: u16 = 4200;
const TELEMETRY_PORT: u16 = 9100;
/// The data directory in a pod. It is a subdirectory of the disk, beside `lost+found`.
pub(crate) const DATA: &str = "/var/lib/holdfast/data";
/// How long after `init` a metadata server may start without data. Allows for a deployment pipeline with reviews.
const FIRST_START: Duration = Duration::from_hours(24);
/// The distance between the ids of one pod's servers.
const ID_STEP: usize = 100;

/// Pods of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pods {
    /// The prefix of the pods' names.
    pub release: String,
    /// The Kubernetes namespace of the pods.
    pub namespace: String,
}

impl Pods {
    /// The pods of a release in a namespace.
    ///
    /// # Errors
    /// If either name cannot be part of a host name.
    pub fn new(release: &str, namespace: &str) -> Result<Self> {
        for name in [release, namespace] {
            let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
            let ends = |byte: Option<&u8>| byte.is_some_and(|byte| *byte != b'-');
            let bytes = name.as_bytes();
            let is_label = name.len() <= 40 && name.bytes().all(plain) && ends(bytes.first()) && ends(bytes.last());
            ensure!(
                is_label,
                "{name:?} is not a valid Kubernetes name: use up to 40 lower-case letters, digits and dashes, with no dash at either end"
            );
        }
        Ok(Self { release: release.into(), namespace: namespace.into() })
    }

    /// The address at which peers reach a server.
    pub fn address(&self, kind: ServerKind, number: u64) -> String {
        let Self { release, namespace } = self;
        let port = match kind {
            ServerKind::Metadata => METADATA_PORT,
            ServerKind::Storage => STORAGE_PORT,
        };
        format!("{release}-{kind}-{number}.{release}-{kind}.{namespace}.svc:{port}")
    }

    /// The command that sets one of the release's values, given as `NAME=VALUE`.
    pub fn helm_upgrade(&self, value: &str) -> String {
        let release = quote(&self.release);
        let namespace = quote(&self.namespace);
        format!("helm upgrade {release} deploy/kubernetes/chart -n {namespace} --reuse-values --set '{value}'")
    }

    /// The start of a command about these pods.
    pub fn kubectl(&self) -> String {
        format!("kubectl -n {}", quote(&self.namespace))
    }

    /// The name of a server's pod.
    pub fn name(&self, kind: ServerKind, ordinal: u64) -> String {
        format!("{}-{kind}-{ordinal}", self.release)
    }

    /// The name of the claim for a server's disk.
    pub fn claim(&self, kind: ServerKind, ordinal: u64) -> String {
        format!("data-{}", self.name(kind, ordinal))
    }

    /// Whether this is the name of a server's claim.
    pub fn is_claim(&self, name: &str) -> bool {
        let ordinal = name.rsplit('-').next().and_then(|ordinal| ordinal.parse::<u64>().ok());
        ordinal.is_some_and(|ordinal| ServerKind::ALL.into_iter().any(|kind| self.claim(kind, ordinal) == name))
    }

    /// The ordinal in a pod's address. `None` for any other address.
    pub fn ordinal(address: &str) -> Option<u64> {
        Self::of_address(address)?;
        address.split('.').next()?.rsplit('-').next()?.parse().ok()
    }

    /// The release and namespace in a pod's address. `None` for any other address.
    pub fn of_address(address: &str) -> Option<Self> {
        let (host, _) = address.rsplit_once(':')?;
        let mut labels = host.split('.').skip(1);
        let service = labels.next()?;
        let namespace = labels.next()?;
        let release = ["-metadata", "-storage"].into_iter().find_map(|kind| service.strip_suffix(kind))?;
        (labels.next() == Some("svc")).then(|| Self { release: release.into(), namespace: namespace.into() })
    }
}

/// The ids that the servers of one pod have in turn, from this one on. The ids between them are left to further pods.
pub fn ids_from(first: u64) -> impl Iterator<Item = u64> {
    (first..).step_by(ID_STEP)
}

/// A server's data directory. A pod's later servers get their own, because its disk may hold a predecessor's.
fn data(id: u64, address: &str) -> PathBuf {
    if Pods::ordinal(address) == Some(id) { DATA.into() } else { format!("{DATA}-{id}").into() }
}

/// Adapts a metadata server to a pod: it listens on all addresses, and initializes its disk at its first start.
pub(crate) fn adapt_metadata(config: &mut metadata::Config, how: metadata::Start) -> Result<()> {
    let until = SystemTime::now().duration_since(UNIX_EPOCH)? + FIRST_START;
    config.listen_address = Some(format!("[::]:{METADATA_PORT}"));
    config.telemetry_address = format!("[::]:{TELEMETRY_PORT}");
    config.data = data(config.id, &config.address);
    config.first_start = Some(metadata::FirstStart { how, until: until.as_secs() });
    Ok(())
}

/// Adapts a storage node's addresses and disk to a pod.
pub(crate) fn adapt_storage(config: &mut storage::Config) {
    config.listen_address = Some(format!("[::]:{STORAGE_PORT}"));
    config.telemetry_address = format!("[::]:{TELEMETRY_PORT}");
    config.disks = vec![storage::DiskConfig::new(1, data(config.id, &config.address), None)];
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_claims_of_this_release_are_recognized() {
        let pods = Pods::new("holdfast", "files").expect("valid names");
        assert!(pods.is_claim("data-holdfast-metadata-3") && pods.is_claim("data-holdfast-storage-12"));
        for other in ["data-db-0", "data-holdfast-storage", "data-holdfast-storage-b-storage-1"] {
            assert!(!pods.is_claim(other), "{other}");
        }
    }

    #[test]
    fn pod_addresses_round_trip_and_invalid_names_are_refused() {
        let pods = Pods::new("holdfast", "files").expect("valid names");
        assert_eq!(pods.address(ServerKind::Storage, 2), "holdfast-storage-2.holdfast-storage.files.svc:4200");
        assert_eq!(Pods::of_address(&pods.address(ServerKind::Metadata, 1)), Some(pods));
        for other in ["10.0.0.1:4100", "holdfast-storage-2:4200", "a.b.c.example.org:1"] {
            assert_eq!(Pods::of_address(other), None, "{other}");
        }
        for bad in ["", "-a", "a-", "A", "a.b", &"x".repeat(41)] {
            assert!(Pods::new(bad, "files").is_err(), "{bad}");
        }
    }
}
