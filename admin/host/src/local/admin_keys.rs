//! Gives root on a voter the means to administer: `ca/` with the signing key, and `admin/` with a certificate.
//!
//! Both come from the keys of the host's own metadata server, which root can read anyway. So this needs no quorum, and
//! no copy goes stale.

use crate::local::host_dir::{self, HostDir, Record};
use crate::protocol::REGISTRAR;
use anyhow::{Context, Result, ensure};
use holdfast_metadata_server::config::Config;
use holdfast_metadata_server::signing_keys;
use holdfast_rpc::ca::{Authority, Issued};
use holdfast_rpc::files::{self, Files, PRIVATE, PUBLIC};
use holdfast_rpc::{Identity, PeerIdentity, retired};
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

/// The authorities of this host's metadata server, if `ca/` and the host's own certificates have followed them.
pub fn followed_roots(host_dir: &HostDir, record: &Record) -> Option<String> {
    let trust = server_keys(host_dir, record)?.trust;
    let of_mounts = std::fs::read_to_string(host_dir.cluster_file().ok()?.tls.authority).ok()?;
    let has_followed = |roots: &str| Trust::parse_roots(roots).0 == trust.generation;
    voters_roots(host_dir).filter(|roots| has_followed(roots) && has_followed(&of_mounts))
}

/// The text of `ca/ca.pem`. Unlike that of a mount, it has the clients' keys for which a retired authority vouches.
fn voters_roots(host_dir: &HostDir) -> Option<String> {
    std::fs::read_to_string(host_dir.path().join("ca/ca.pem")).ok()
}

/// The certificate in `admin/`, if this host trusts it.
fn administrator(host_dir: &HostDir) -> Option<Identity> {
    let own = Files::within(&host_dir.path().join("admin"));
    Identity::load(&own.certificate, &own.key, &host_dir.cluster_file().ok()?.tls.authority).ok()
}

/// Signs the certificate in `admin/` again if its authority was retired before the cluster had recorded its key, as it
/// never does for `admin-1`. Any other is renewed like that of a mount.
pub fn replace_if_refused(host_dir: &HostDir, record: &Record) -> Result<()> {
    let Some(roots) = followed_roots(host_dir, record) else { return Ok(()) };
    let Some(who) = administrator(host_dir).map(|held| held.me()) else { return Ok(()) };
    if Issued::read(&Files::within(&host_dir.path().join("admin")))?.is_accepted_by(&roots) {
        return Ok(());
    }
    sign_administrator(host_dir, who)
}

/// Puts a certificate for this credential into `admin/`. With `None` any will do, and a new one is for `admin-1`.
pub fn install_certificate(host_dir: &HostDir, credential: Option<CredentialId>) -> Result<()> {
    let who = PeerIdentity::of_credential(credential.unwrap_or(CredentialId::ADMIN));
    if administrator(host_dir).is_some_and(|held| credential.is_none() || held.me() == who) {
        return Ok(());
    }
    sign_administrator(host_dir, who)
}

fn sign_administrator(host_dir: &HostDir, who: PeerIdentity) -> Result<()> {
    let staged = host_dir.own("admin");
    layout::write_certificate(&staged, &authority(host_dir)?.issue(who)?)?;
    host_dir::replace_directory(&staged, &host_dir.path().join("admin"))
}

/// Fails if this host knows that the authority of a restore was retired. `roots` is the text of its `ca.pem`.
pub fn refuse_retired(host_dir: &HostDir, roots: &str) -> Result<()> {
    let own = std::fs::read_to_string(host_dir.path().join("client/ca.pem")).unwrap_or_default();
    ensure!(
        !retired::is_retired_in(roots, &own),
        "the signing key in ca/ on the restoring host was retired, and a host that has left may know it. Restore on a \
         voter that has the current key, or move ca/ away and repeat `holdfast host restore`, which then makes a new authority"
    );
    Ok(())
}

/// Deletes both directories from a host that no longer votes.
pub fn remove(host_dir: &HostDir) -> Result<()> {
    ["admin", "ca"].iter().try_for_each(|name| host_dir::remove(&host_dir.path().join(name)))
}

/// What a registrar proves itself with. Hosts check only the name, so it works even if `admin-1` is revoked.
pub fn registrar_identity(host_dir: &HostDir) -> Result<Identity> {
    let signed = || {
        let mut issued = authority(host_dir)?.issue(REGISTRAR)?;
        let is_current =
            |roots: &String| Trust::parse_roots(roots).0 >= issued.generation() && issued.is_signed_by(roots);
        if let Some(roots) = voters_roots(host_dir).filter(is_current) {
            issued.authority = roots;
        }
        Ok(issued.identity()?)
    };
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
