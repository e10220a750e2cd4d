//! `holdfast admin credential`: creates, lists and revokes credentials.

use crate::clock::date;
use crate::common::{LEADER_TIMEOUT, ask_map, ask_status, print_table};
use crate::names;
use crate::output::Output;
use crate::sessions::age;
use anyhow::{Context, Result, bail, ensure};
use holdfast_args::{CredentialAccess, CredentialCommand, CredentialRole, NewCredential};
use holdfast_client::{Cluster, ClusterFile, MetadataAddress, TlsFiles, list_credentials};
use holdfast_rpc::PeerIdentity;
use holdfast_setup::{layout, random, signing};
use holdfast_types::{VolumeId, escape};
use holdfast_wire::admin::ServerPlace;
use holdfast_wire::credential::{self, Caller, Credential, CredentialId, CredentialState, Role, Scope};
use holdfast_wire::metadata::Request;
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::process::ExitCode;

/// One entry of `credential list --json`, documented in docs/reference/monitoring.md. Fields may only be added.
#[derive(Serialize)]
struct CredentialReport {
    name: String,
    role: &'static str,
    volume: Option<String>,
    /// `read` or `write`, for a mount.
    access: Option<&'static str>,
    root_squash: bool,
    node: Option<String>,
    /// `valid`, `revoked` or `expired`.
    state: &'static str,
    created: Option<String>,
    expires_in_seconds: Option<u64>,
    sessions: u32,
}

impl CredentialReport {
    fn new(credential: Credential, names: &BTreeMap<VolumeId, String>) -> Self {
        let Credential { name, scope, standing, created, seconds_left, sessions, .. } = credential;
        let mut report = Self::plain(name, scope.role(), standing);
        report.created = created.map(date);
        report.expires_in_seconds = seconds_left;
        report.sessions = sessions;
        match scope {
            Scope::Mount { volume, read_only, root_squash } => {
                report.volume = Some(names.get(&volume).map_or("(deleted)", String::as_str).into());
                report.access = Some(if read_only { "read" } else { "write" });
                report.root_squash = root_squash;
            }
            Scope::Node { node } => report.node = Some(node),
            Scope::Administrator | Scope::Observer | Scope::Provisioner | Scope::Client => {}
        }
        report
    }

    fn plain(name: String, role: Role, standing: CredentialState) -> Self {
        let role = role.name();
        let state = standing.into();
        let root_squash = false;
        let sessions = 0;
        Self {
            name,
            role,
            volume: Default::default(),
            access: Default::default(),
            root_squash,
            node: Default::default(),
            state,
            created: Default::default(),
            expires_in_seconds: Default::default(),
            sessions,
        }
    }

    fn row(&self) -> [String; 7] {
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
        let squash = if self.root_squash { ",root-squash" } else { "" };
        [
            self.name.clone(),
            self.role.into(),
            or_dash(self.volume.clone().or_else(|| self.node.clone())),
            or_dash(self.access.map(|access| format!("{access}{squash}"))),
            self.state.into(),
            or_dash(self.expires_in_seconds.map(age)),
            self.sessions.to_string(),
        ]
    }
}

/// Runs a credential subcommand. `path` is that of the cluster file.
pub async fn run(
    path: &Path,
    file: &ClusterFile,
    cluster: &Cluster,
    command: CredentialCommand,
    output: Output,
) -> Result<ExitCode> {
    match command {
        CredentialCommand::Create(new) => create(path, file, cluster, &new, output).await?,
        CredentialCommand::List => list(cluster, output).await?,
        CredentialCommand::Revoke { name } => {
            let behind = holdfast_client::revoke(cluster, &name).await?;
            for server in &behind {
                eprintln!(
                    "warning: metadata server {} did not confirm; it refuses the credential once it has caught up",
                    server.0
                );
            }
            if name.starts_with("host/") {
                eprintln!(
                    "A host that has had a vote also knows the signing key; see --rotate-ca of `holdfast host remove`."
                );
            }
            let text = format!("revoked credential {}: its sessions are fenced", escape::name(&name));
            output.print(&json!({ "name": name, "revoked": true, "unconfirmed": behind }), text)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn ask(cluster: &Cluster, request: Request) -> Result<Vec<Credential>> {
    Ok(cluster.ask(request, LEADER_TIMEOUT).await?)
}

/// The id of the valid credential with this name.
pub(crate) async fn find(cluster: &Cluster, name: &str) -> Result<CredentialId> {
    let found = list_credentials(cluster, LEADER_TIMEOUT)
        .await?
        .into_iter()
        .find(|one| one.name == name && one.standing == CredentialState::Valid);
    Ok(found
        .with_context(|| format!("there is no valid credential {name:?}; see `holdfast admin credential list`"))?
        .id)
}

async fn list(cluster: &Cluster, output: Output) -> Result<()> {
    let names = names::of_volumes(cluster).await?;
    let status = ask_status(cluster).await?;
    let mut reports: Vec<_> = list_credentials(cluster, LEADER_TIMEOUT)
        .await?
        .into_iter()
        .map(|one| CredentialReport::new(one, &names))
        .collect();
    let metadata =
        status.metadata.iter().map(|at| (Caller::Server(at.id), Role::Metadata, at.place == ServerPlace::Gone));
    let storage =
        status.storage.iter().map(|node| (node.id, false)).chain(status.storage_gone.iter().map(|id| (*id, true)));
    for (server, role, is_gone) in metadata.chain(storage.map(|(id, gone)| (Caller::Storage(id), Role::Storage, gone)))
    {
        let standing = if is_gone { CredentialState::Revoked } else { CredentialState::Valid };
        reports.push(CredentialReport::plain(server.certificate_name(), role, standing));
    }
    if output.json {
        return output.print(&reports, "");
    }
    let head = ["NAME", "ROLE", "FOR", "ACCESS", "STATE", "EXPIRES IN", "SESSIONS"].map(str::to_owned);
    print_table(&std::iter::once(head).chain(reports.iter().map(CredentialReport::row)).collect::<Vec<_>>())
}

/// The scope that the arguments ask for.
fn scope(new: &NewCredential, names: &BTreeMap<VolumeId, String>) -> Result<Scope> {
    let is_for_mount = new.volume.is_some() || new.access.is_some() || new.root_squash;
    ensure!(
        new.role == CredentialRole::Mount || !is_for_mount,
        "--volume, --access and --root-squash apply only to the role mount; leave them out"
    );
    ensure!(new.role == CredentialRole::Node || new.node.is_none(), "--node needs --role node");
    Ok(match new.role {
        CredentialRole::Administrator => Scope::Administrator,
        CredentialRole::Observer => Scope::Observer,
        CredentialRole::Provisioner => Scope::Provisioner,
        CredentialRole::Node => Scope::Node { node: new.node.clone().context("--role node needs --node NODE")? },
        CredentialRole::Mount => {
            let (Some(name), Some(access)) = (&new.volume, new.access) else {
                bail!(
                    "a credential for mounts needs --volume VOLUME and --access read|write; for another kind, give --role"
                );
            };
            let Some((volume, _)) = names.iter().find(|(_, known)| *known == name) else {
                bail!("there is no volume {name:?}; list the volumes with `holdfast volume list`");
            };
            Scope::Mount { volume: *volume, read_only: access == CredentialAccess::Read, root_squash: new.root_squash }
        }
    })
}

/// The cluster file of a credential's directory.
pub(crate) async fn cluster_file(file: &ClusterFile, cluster: &Cluster) -> Result<ClusterFile> {
    let servers = ask_map(cluster).await?.servers;
    // The cluster file's addresses come first, because hosts may reach a server at another address than its peers do.
    let address = |(id, address): (holdfast_types::ServerId, String)| {
        file.metadata
            .iter()
            .find(|known| known.server() == id)
            .cloned()
            .unwrap_or(MetadataAddress { id: id.0, address })
    };
    let mut written = ClusterFile { metadata: servers.into_iter().map(address).collect(), ..file.clone() };
    let [authority, certificate, key] =
        ["ca.pem", "cert.pem", "key.pem"].map(|name| Path::new(layout::CREDENTIAL_FILES).join(name));
    written.tls = TlsFiles { authority, certificate, key };
    Ok(written)
}

async fn create(path: &Path, file: &ClusterFile, cluster: &Cluster, new: &NewCredential, output: Output) -> Result<()> {
    credential::check_name(&new.name).map_err(anyhow::Error::msg)?;
    let lifetime_seconds = new.expires.map(|span| span.0.as_secs());
    ensure!(lifetime_seconds != Some(0), "--expires: use at least 1 s");
    let out = &new.out;
    let names = names::of_volumes(cluster).await?;
    let scope = scope(new, &names)?;
    let is_free = std::fs::read_dir(out).map_or_else(|_| !out.exists(), |mut entries| entries.next().is_none());
    ensure!(is_free, "{} exists and is not an empty directory; choose another --out", out.display());
    let written = cluster_file(file, cluster).await?;

    let name = new.name.clone();
    let nonce = random::next_u128()?;
    let request = Request::CreateCredential(credential::NewCredential { name, scope, lifetime_seconds, nonce });
    let created = ask(cluster, request).await?.pop().context("the leader sent no credential")?;
    if let Err(error) = write(path, cluster, &written, out, &created).await {
        // The error that matters is the first. A credential whose key was never written is harmless.
        let _ = std::fs::remove_dir_all(out.join(layout::CREDENTIAL_FILES));
        if created.scope.role() != Role::Node {
            let _ = holdfast_client::revoke(cluster, &created.name).await;
        }
        return Err(error);
    }
    let report = CredentialReport::new(created, &names);
    let at = out.join(layout::CLUSTER_FILE);
    let shown = escape::path(&at);
    let usage = match &report.volume {
        Some(volume) => format!("holdfast mount --cluster {shown} {} DIRECTORY", escape::argument(volume)),
        None => format!("--cluster {shown}"),
    };
    let text = format!("created credential {}. Copy the directory to its host, and use: {usage}", report.name);
    let mut value = serde_json::to_value(&report)?;
    value["cluster_file"] = at.to_string_lossy().into();
    output.print(&value, text)
}

/// Writes a credential's directory, the cluster file last. Durable on return.
async fn write(path: &Path, cluster: &Cluster, file: &ClusterFile, out: &Path, created: &Credential) -> Result<()> {
    let files = out.join(layout::CREDENTIAL_FILES);
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&files);
    made.with_context(|| format!("cannot create {}", files.display()))?;
    let who = PeerIdentity::of_credential(created.id);
    signing::obtain(cluster, &layout::directory_of(path)?, file.cluster, who).await?.write(&files)?;
    let text = format!("# A Holdfast cluster, with the credential {}.\n{}", created.name, file.to_toml());
    let mut toml = std::fs::File::create(out.join(layout::CLUSTER_FILE))?;
    toml.write_all(text.as_bytes())?;
    toml.sync_all()?;
    Ok(std::fs::File::open(out)?.sync_all()?)
}
