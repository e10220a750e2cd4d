//! Gives root on a voter the means to administer: `ca/` with the signing key, and `admin/` with a certificate.
//!
//! Both come from the keys of the host's own metadata server, which root can read anyway. So this needs no quorum, and
//! no copy goes stale.

use crate::local::host_dir::{self, HostDir, Record};
use crate::protocol::REGISTRAR;
use anyhow::{Context, Result};
use holdfast_metadata_server::config::Config;
use holdfast_metadata_server::signing_keys;
use holdfast_rpc::ca::{Authority, Issued};
use holdfast_rpc::files::{self, Files, PRIVATE, PUBLIC};
use holdfast_rpc::{Identity, PeerIdentity};
use holdfast_setup::layout;
use holdfast_wire::authority::{Application, Certified, Signing, Trust, Validity};
use holdfast_wire::credential::CredentialId;

/// The keys of this host's metadata server. A candidate has none.
pub fn server_keys(host_dir: &HostDir, record: &Record) -> Option<Signing> {
    signing_keys(&Config::read(&host_dir.server("metadata", record.metadata?).join("config.toml")).ok()?.data)
}

/// Copies the current signing key to `ca/`.
pub fn copy_key(host_dir: &HostDir, signing: Signing) -> Result<()> {
    let folder = host_dir.path().join("ca");
    let read = |name| std::fs::read_to_string(folder.join(name)).unwrap_or_default();
    // `ca finish` may be ahead of the server.
    if Trust::parse_roots(&read("ca.pem")).0 > signing.trust.generation {
        return Ok(());
    }
    layout::create_private(&folder)?;
    for (name, text, mode) in [("ca.key", signing.key.0, PRIVATE), ("ca.pem", signing.trust.roots(), PUBLIC)] {
        if read(name) != text {
            files::replace(&folder.join(name), text.as_bytes(), mode)?;
        }
    }
    Ok(())
}

/// The certificate in `admin/`, if this host trusts it.
fn administrator(host_dir: &HostDir) -> Option<Identity> {
    let own = Files::within(&host_dir.path().join("admin"));
    Identity::load(&own.certificate, &own.key, &host_dir.cluster_file().ok()?.tls.authority).ok()
}

/// Puts a certificate for this credential into `admin/`. With `None` any will do, and a new one is for `admin-1`.
pub fn install_certificate(host_dir: &HostDir, credential: Option<CredentialId>) -> Result<()> {
    let who = PeerIdentity::of_credential(credential.unwrap_or(CredentialId::ADMIN));
    if administrator(host_dir).is_some_and(|held| credential.is_none() || held.me() == who) {
        return Ok(());
    }
    let staged = host_dir.own("admin");
    layout::write_certificate(&staged, &authority(host_dir)?.issue(who)?)?;
    host_dir::replace_directory(&staged, &host_dir.path().join("admin"))
}

/// Deletes both directories from a host that no longer votes.
pub fn remove(host_dir: &HostDir) -> Result<()> {
    ["admin", "ca"].iter().try_for_each(|name| host_dir::remove(&host_dir.path().join(name)))
}

/// What a registrar proves itself with. Hosts check only the name, so it works even if `admin-1` is revoked.
pub fn registrar_identity(host_dir: &HostDir) -> Result<Identity> {
    let signed = || Ok(Issued::identity(&authority(host_dir)?.issue(REGISTRAR)?)?);
    signed().or_else(|error| administrator(host_dir).filter(|held| held.me() == REGISTRAR).ok_or(error))
}

/// Signs with the key in `ca/`.
pub fn certify(
    host_dir: &HostDir,
    who: PeerIdentity,
    key: &Application,
    validity: Option<Validity>,
) -> Result<Certified> {
    let authority = authority(host_dir)?;
    Ok(Certified {
        certificate: authority.sign(who, &key.public_key, validity)?,
        roots: authority.certificate().into(),
    })
}

/// The key in `ca/`, with the authorities that this host trusts now.
fn authority(host_dir: &HostDir) -> Result<Authority> {
    let file = host_dir.cluster_file()?;
    let key = host_dir.path().join("ca/ca.key");
    let remedy = || format!("cannot use {}; put the cluster's current signing key there", key.display());
    let roots = std::fs::read_to_string(&file.tls.authority).context("cannot read the cluster's ca.pem")?;
    Authority::open(file.cluster, roots, &std::fs::read_to_string(&key).with_context(remedy)?).with_context(remedy)
}
