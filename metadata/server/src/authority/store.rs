//! The files that hold a metadata server's signing keys.

use crate::config::Config;
use holdfast_metadata_core::authority::Custodian;
use holdfast_rpc::ca::Authority;
use holdfast_rpc::files;
use holdfast_rpc::renewal::Renewal;
use holdfast_wire::authority::{Custody, Secret, Signing};
use holdfast_wire::codec;
use std::path::{Path, PathBuf};

/// The key that `init` writes beside the server's `ca.pem`. It counts while the data directory has none.
pub const SEED: &str = "ca.key";
/// In the data directory: the keys and the age, followed by their CRC-32.
pub(super) const KEYS: &str = "AUTHORITY";
/// In the data directory: the server's own renewed certificate.
pub(crate) const RENEWED: &str = "renewed.pem";

/// Reads what the server has. Whatever is damaged, or older than the server's own certificate, is left to the peers.
pub(super) fn load(config: &Config, own: &Renewal) -> Custody {
    let path = config.data.join(KEYS);
    let report = own.report();
    let stored = std::fs::read(&path).ok().map(|bytes| parse(&bytes));
    if stored.as_ref().is_some_and(Option::is_none) {
        tracing::warn!(path = %path.display(), "ignoring a damaged file; the other metadata servers have the signing key too");
    }
    let Custody { signing, age_ms } = stored.flatten().unwrap_or_default();
    let signing = signing.filter(|signing| signing.trust.generation >= report.generation).or_else(|| seed(config, own));
    Custody { signing, age_ms: age_ms.max(report.validity.map_or(0, |validity| validity.issued.saturating_mul(1000))) }
}

/// The keys that the server with this data directory has saved.
pub fn signing_keys(data: &Path) -> Option<Signing> {
    parse(&std::fs::read(holdfast_datadir::store_of(data).join(KEYS)).ok()?)?.signing
}

fn parse(bytes: &[u8]) -> Option<Custody> {
    let (body, sum) = bytes.split_last_chunk::<4>()?;
    codec::decode(body).ok().filter(|_| crc32fast::hash(body).to_le_bytes() == *sum)
}

fn seed(config: &Config, own: &Renewal) -> Option<Signing> {
    let key = std::fs::read_to_string(config.authority.with_file_name(SEED)).ok()?;
    // After a rotation it is the key of a retired authority.
    Authority::open(config.cluster_id(), own.roots().into(), &key).ok()?;
    Some(Custodian::first(own.roots(), Secret(key)))
}

/// Durable on return.
pub(super) async fn save(path: PathBuf, custody: &Custody) -> Result<(), String> {
    let mut bytes = codec::encode(custody).to_vec();
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    let write = move || holdfast_datadir::replace_secret(&path, || files::replace(&path, &bytes, files::PRIVATE));
    let written = tokio::task::spawn_blocking(write).await;
    written.map_err(|error| error.to_string())?.map_err(|error| format!("cannot save the signing keys: {error}"))
}
