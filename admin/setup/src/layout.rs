//! A cluster's directory, which `holdfast init` writes and membership changes update.
//!
//! ```text
//! DIR/cluster.toml            the cluster file for mounts and admin commands; its certificate is in DIR/client
//! DIR/ca/{ca.pem,ca.key}      the certificate authority; each founding metadata server has a copy of the key
//! DIR/client/                 cert.pem, key.pem and ca.pem for mounts
//! DIR/admin/                  the same for administrators
//! DIR/metadata-1/ ...         a server's config.toml, certificate, key and data: copy the directory to its host
//! DIR/storage-1/ ...
//! ```
//!
//! Unless given, ports are chosen once from those free on this machine. Pods have their own network and use fixed ports.
//! `cluster.toml` is written last and renamed into place. A directory without it is not a cluster, so an interrupted
//! `init` can be repeated.

use crate::pods::{self, Pods};
use crate::{encryption, ports, random, signing};
use anyhow::{Context, Result, bail, ensure};
use holdfast_args::hosts::{self, Addresses, Host};
use holdfast_args::{ServerKind, Sizes};
use holdfast_client::{ClusterFile, MetadataAddress, TlsFiles};
use holdfast_config::{Checked as _, Size, Span};
use holdfast_metadata_server::disk;
use holdfast_rpc::ca::{self, Authority, Issued};
use holdfast_rpc::{PeerIdentity, Role};
use holdfast_storage_server::config as storage;
use holdfast_types::{ClusterId, ShardId};
use holdfast_wire::authority::{Holder, Invitation, LIFETIME_DEFAULT, Validity};
use holdfast_wire::hosts::machine_of;
use holdfast_wire::shards::NewServer;
use std::io::Write;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Name of the file that makes a directory a cluster.
pub const CLUSTER_FILE: &str = "cluster.toml";
/// The file in which `holdfast up` counts its runs.
pub const UP_COUNTER: &str = "generation";

/// The certificate files' directory inside a credential's. It is not that directory itself, because admin commands use
/// an `admin` directory beside the certificate's if there is one.
pub const CREDENTIAL_FILES: &str = "credential";

/// Requests that take this long are logged as slow.
const SLOW_OPERATION: Span = Span(Duration::from_secs(1));

/// The parameters of a new cluster.
pub struct Plan<'a> {
    /// The numbers of servers and replicas.
    pub sizes: &'a Sizes,
    /// The number of groups in the pool.
    pub groups: u32,
    /// How long a disk may be unreachable before its data is rebuilt elsewhere.
    pub out_after: Span,
    /// Where the servers run.
    pub places: Places<'a>,
    /// How their data directories are encrypted.
    pub encryption: Option<&'a storage::Encryption>,
}

/// Where the servers of a new cluster are.
#[derive(Clone, Copy)]
pub enum Places<'a> {
    /// On these hosts, round-robin. If the list is empty, on loopback.
    Hosts(&'a [Host]),
    /// In Kubernetes pods, addressed by DNS name.
    Pods(&'a Pods),
}

impl Plan<'_> {
    /// Refuses a plan that no cluster could follow, and names the flag to change.
    pub fn check(&self) -> Result<()> {
        let Sizes { metadata, storage, replicas } = *self.sizes;
        ensure!(
            metadata % 2 == 1 && metadata <= 7,
            "--metadata {metadata}: use 1, 3, 5 or 7, so that a vote cannot tie"
        );
        ensure!((1..=7).contains(&replicas), "--replicas {replicas}: use 1 to 7");
        ensure!(
            storage <= STORAGE_NODES_MAX,
            "--storage {storage}: use at most {STORAGE_NODES_MAX}, and add further nodes to the running cluster"
        );
        ensure!(storage >= replicas, "--storage {storage}: {replicas} replicas need at least {replicas} storage nodes");
        ensure!(
            self.groups.is_power_of_two() && self.groups <= 65_536,
            "--groups {}: use a power of two up to 65536",
            self.groups
        );
        ensure!(self.out_after.0 >= Duration::from_secs(1), "--out-after {}: use at least 1 s", self.out_after);
        Ok(())
    }

    fn hosts(&self) -> &[Host] {
        match self.places {
            Places::Hosts(hosts) => hosts,
            Places::Pods(_) => &[],
        }
    }

    /// The number of machines that `--address` names.
    fn machines(&self) -> usize {
        self.hosts().iter().map(Host::name).collect::<std::collections::BTreeSet<_>>().len()
    }

    /// The addresses at which peers reach the metadata servers and the storage nodes.
    fn addresses(&self, ports: &Ports) -> Result<(Vec<String>, Vec<String>)> {
        let mut addresses = Addresses::new(self.hosts());
        let mut address = |kind, number, free| match self.places {
            Places::Hosts(_) => addresses.next(number, free),
            Places::Pods(pods) => Ok(pods.address(kind, u64::from(number))),
        };
        let metadata = (1..).zip(&ports.metadata).map(|(n, free)| address(ServerKind::Metadata, n, free.1));
        let metadata = metadata.collect::<Result<_>>()?;
        let storage = (1..).zip(&ports.storage).map(|(n, free)| address(ServerKind::Storage, n, free.1));
        Ok((metadata, storage.collect::<Result<_>>()?))
    }

    /// A warning for the user if the plan has little or no redundancy.
    pub fn warning(&self) -> Option<String> {
        let Sizes { metadata, replicas, .. } = *self.sizes;
        match (metadata, replicas) {
            (_, 1) => Some("one replica: NOT redundant, the loss of a disk loses data".into()),
            (1, _) => Some("one metadata server: NOT redundant, its loss stops the cluster".into()),
            (_, 2) => Some("two replicas: writes wait while one of them is unavailable".into()),
            _ if self.machines() == 2 => {
                Some("two machines: NOT redundant, the loss of one stops the cluster, and status says degraded".into())
            }
            _ => None,
        }
    }
}

/// The sizes of the cluster in a directory.
pub fn sizes(directory: &Path) -> Result<Sizes> {
    let metadata = servers(directory, "metadata")?;
    let storage = servers(directory, "storage")?;
    let replicas = holdfast_metadata_server::config::Config::read(&metadata[0])?.replicas;
    Ok(Sizes { metadata: metadata.len() as u32, storage: storage.len() as u32, replicas })
}

/// Whether a directory holds a cluster.
pub fn exists(directory: &Path) -> bool {
    directory.join(CLUSTER_FILE).is_file()
}

/// Switches to the admin certificate that `init` writes beside the client's. If it is absent, as on a host that only
/// mounts, the certificate named in the cluster file stays in use.
pub fn prefer_admin_certificate(file: &mut ClusterFile) {
    let Some(base) = file.tls.certificate.parent().and_then(|p| p.parent()) else { return };
    let certificate = base.join("admin/cert.pem");
    let key = base.join("admin/key.pem");
    if certificate.is_file() && key.is_file() {
        file.tls.certificate = certificate;
        file.tls.key = key;
    }
}

/// Renews the certificate that a plugin's mounts use, for as long as the result lives, if the plugin itself uses another.
/// Otherwise a rotation of the authority would miss it while nothing is mounted.
pub fn keep_mount_certificate_renewed(path: &Path, own: &ClusterFile) -> Option<holdfast_client::Cluster> {
    let named = ClusterFile::load(path).ok().filter(|named| named.tls != own.tls)?;
    // The plugin can still manage volumes, and mount them with other credentials.
    let warn = |error: &_| eprintln!("holdfast: {} is not renewed: {error}", named.tls.certificate.display());
    holdfast_client::Cluster::connect(&named).inspect_err(warn).ok()
}

/// Writes a new cluster into a directory that is new, empty, or left over from an interrupted attempt.
pub fn create(directory: &Path, plan: &Plan<'_>) -> Result<()> {
    plan.check()?;
    if exists(directory) {
        bail!("{} already contains a cluster; choose another directory, or start that cluster", directory.display());
    }
    std::fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    refuse_foreign_content(directory)?;
    let cluster = ClusterId(random::next_u128()?);
    let authority = Authority::create(cluster)?;
    let ports = Ports::reserve(plan).with_context(|| {
        format!(
            "--storage {}: cannot hold two ports for each node; use fewer, or raise `ulimit -n`",
            plan.sizes.storage
        )
    })?;
    let (metadata_addresses, storage_addresses) = plan.addresses(&ports)?;
    write_authority(directory, &authority)?;
    for (name, role) in [("client", Role::Client), ("admin", Role::Admin)] {
        issue(&directory.join(name), &authority, PeerIdentity { role, id: 1 })?;
    }
    let servers: Vec<holdfast_metadata_server::config::Server> = (1..=plan.sizes.metadata)
        .map(|n| holdfast_metadata_server::config::Server {
            id: u64::from(n),
            address: metadata_addresses[n as usize - 1].clone(),
        })
        .collect();
    for server in &servers {
        let at = directory.join(format!("metadata-{}", server.id));
        issue(&at, &authority, PeerIdentity { role: Role::Metadata, id: server.id })?;
        signing::seed(&at, &authority)?;
        if let Places::Hosts(_) = plan.places {
            disk::prepare(&at.join("data"), disk::Start::Form)?;
        }
        let telemetry = ports.telemetry[server.id as usize - 1].1;
        let mut config = metadata_config(cluster, server, telemetry, &servers, plan);
        if let Places::Pods(_) = plan.places {
            pods::adapt_metadata(&mut config, disk::Start::Form)?;
        }
        write(&at.join("config.toml"), &toml::to_string(&config)?)?;
    }
    for n in 1..=plan.sizes.storage {
        let at = directory.join(format!("storage-{n}"));
        issue(&at, &authority, PeerIdentity { role: Role::Storage, id: u64::from(n) })?;
        let address = storage_addresses[n as usize - 1].clone();
        let telemetry = ports.telemetry[(plan.sizes.metadata + n) as usize - 1].1;
        let mut config = storage_config(cluster, n, address, telemetry, &servers);
        config.encryption = plan.encryption.cloned();
        // Placement takes each node without this label for a machine of its own.
        if (2..plan.sizes.storage as usize).contains(&plan.machines()) {
            config.labels = vec![("host".into(), machine_of(&config.address).into())];
        }
        if let Places::Pods(_) = plan.places {
            pods::adapt_storage(&mut config);
        }
        write(&at.join("config.toml"), &toml::to_string(&config)?)?;
    }
    let file = ClusterFile {
        cluster,
        tls: client_files(),
        metadata: servers.iter().map(|s| MetadataAddress { id: s.id, address: s.address.clone() }).collect(),
    };
    replace_cluster_file(&directory.join(CLUSTER_FILE), &file.to_toml())
}

/// The certificate for mounts, relative to the cluster file.
pub fn client_files() -> TlsFiles {
    TlsFiles { authority: "client/ca.pem".into(), certificate: "client/cert.pem".into(), key: "client/key.pem".into() }
}

/// Writes a cluster file atomically, below a comment that says what it is.
pub fn replace_cluster_file(path: &Path, toml: &str) -> Result<()> {
    let comment = "# A Holdfast cluster: `holdfast mount --cluster` and `holdfast admin --cluster` take this file.";
    let text = format!("{comment}\n{toml}");
    holdfast_durable::replace(path, text.as_bytes()).with_context(|| format!("cannot write {}", path.display()))
}

/// The configuration of one of the metadata `servers`.
pub fn metadata_config(
    cluster: ClusterId,
    server: &holdfast_metadata_server::config::Server,
    telemetry_port: u16,
    servers: &[holdfast_metadata_server::config::Server],
    plan: &Plan<'_>,
) -> holdfast_metadata_server::config::Config {
    holdfast_metadata_server::config::Config {
        cluster: cluster.to_string(),
        id: server.id,
        shard: None,
        address: server.address.clone(),
        data: "data".into(),
        authority: "ca.pem".into(),
        certificate: "cert.pem".into(),
        key: "key.pem".into(),
        replicas: plan.sizes.replicas,
        groups: plan.groups,
        storage_expected: plan.sizes.storage,
        out_after: plan.out_after,
        resume_after: None,
        cache: Size(64 << 20),
        backup_memory: None,
        telemetry_address: telemetry(telemetry_port),
        slow_operation: SLOW_OPERATION,
        test_skip_sync: false,
        launched: None,
        encryption: plan.encryption.cloned(),
        listen_address: None,
        first_start: None,
        servers: servers.to_vec(),
    }
}

/// The configuration of a storage node that reports to `servers`.
pub fn storage_config(
    cluster: ClusterId,
    number: u32,
    address: String,
    telemetry_port: u16,
    servers: &[holdfast_metadata_server::config::Server],
) -> storage::Config {
    storage::Config {
        cluster: cluster.to_string(),
        id: u64::from(number),
        address,
        listen_address: None,
        authority: "ca.pem".into(),
        certificate: "cert.pem".into(),
        key: "key.pem".into(),
        cache: Size(32 << 20),
        slices: None,
        telemetry_address: telemetry(telemetry_port),
        slow_operation: SLOW_OPERATION,
        leave_on_stop: true,
        test_skip_sync: false,
        launched: None,
        encryption: None,
        labels: Vec::new(),
        scrub: storage::ScrubConfig::default(),
        rebuild: storage::RebuildConfig::default(),
        disks: vec![storage::DiskConfig::new(1, "data".into(), None)],
        metadata: servers.iter().map(|s| storage::MetadataServer { id: s.id, address: s.address.clone() }).collect(),
    }
}

/// Telemetry listens on loopback only, unless the operator changes the server's configuration.
fn telemetry(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn issue(directory: &Path, authority: &Authority, identity: PeerIdentity) -> Result<()> {
    write_certificate(directory, &first_certificate(authority, identity)?)
}

/// Issues one of a new cluster's first certificates.
pub fn first_certificate(authority: &Authority, identity: PeerIdentity) -> Result<Issued> {
    let validity = Validity { issued: 0, lifetime: LIFETIME_DEFAULT, wall: ca::wall_clock() };
    Ok(authority.issue_for(identity, Holder::from(identity).is_server().then_some(validity))?)
}

/// Writes a certificate with its key and authorities. A new directory is private.
pub fn write_certificate(directory: &Path, issued: &Issued) -> Result<()> {
    create_private(directory)?;
    Ok(issued.write(directory)?)
}

/// Creates a directory for its owner alone, unless it exists. Missing parents get the usual mode.
pub fn create_private(directory: &Path) -> Result<()> {
    let parents = directory.parent().map_or(Ok(()), std::fs::create_dir_all);
    let created = parents.and_then(|()| std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory));
    created.with_context(|| format!("cannot create {}", directory.display()))
}

/// The directory of a cluster file.
pub fn directory_of(path: &Path) -> Result<PathBuf> {
    Ok(std::path::absolute(path)?.parent().context("the cluster file has no parent directory")?.to_path_buf())
}

/// Writes the authority's key and certificate into `ca/`, which only its owner may read.
pub fn write_authority(directory: &Path, authority: &Authority) -> Result<()> {
    let at = directory.join("ca");
    create_private(&at)?;
    signing::seed(&at, authority)?;
    write(&at.join("ca.pem"), authority.certificate())
}

fn write(path: &Path, text: &str) -> Result<()> {
    let mut file = std::fs::File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    Ok(())
}

/// Refuses a directory that contains a server's data, or anything that `init` and `up` do not write.
fn refuse_foreign_content(directory: &Path) -> Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let name = entry?.file_name();
        let text = name.to_string_lossy();
        let ours =
            ["ca", "client", "admin", "mnt", "lock", "cluster.toml.new", "generation", "generation.new", "lost+found"]
                .contains(&&*text)
                || text.starts_with("metadata-")
                || text.starts_with("storage-");
        if !ours {
            bail!(
                "{} is not empty (it contains {text}) and is not a Holdfast cluster; choose a new or empty directory",
                directory.display()
            );
        }
        let data = directory.join(&*text).join("data");
        let used = if text.starts_with("metadata-") { data.join("IDENTITY").exists() } else { data.exists() };
        if text.contains('-') && used {
            bail!(
                "{} has no {CLUSTER_FILE}, but {text} contains a server's data, and a new cluster would overwrite its cluster's keys; \
                 restore its {CLUSTER_FILE} or choose another directory",
                directory.display()
            );
        }
    }
    Ok(())
}

/// The most storage nodes of a new cluster. Each needs two of the about 22,000 ports that [`Ports`] chooses from.
const STORAGE_NODES_MAX: u32 = 4096;

/// Free local ports. They stay bound until the configuration is written, so that none is assigned twice.
struct Ports {
    metadata: Vec<(UdpSocket, u16)>,
    storage: Vec<(TcpListener, u16)>,
    telemetry: Vec<(TcpListener, u16)>,
}

impl Ports {
    fn reserve(plan: &Plan<'_>) -> Result<Self> {
        let is_given = |port| hosts::may_take(plan.hosts(), plan.sizes.metadata + plan.sizes.storage, port);
        let udp = |_| ports::free_udp();
        let tcp = |_| loop {
            match ports::free_tcp() {
                Ok((_, port)) if is_given(port) => {}
                free => break free,
            }
        };
        Ok(Self {
            metadata: (0..plan.sizes.metadata).map(udp).collect::<Result<_, _>>()?,
            storage: (0..plan.sizes.storage).map(tcp).collect::<Result<_, _>>()?,
            telemetry: (0..plan.sizes.metadata + plan.sizes.storage).map(tcp).collect::<Result<_, _>>()?,
        })
    }
}

/// Writes the directory of a metadata server that joins an existing cluster, and returns its configuration's path.
/// Overwrites a directory that was prepared earlier if its server has never started.
pub fn add_metadata(directory: &Path, file: &ClusterFile, new: &NewServer, issued: &Issued) -> Result<PathBuf> {
    let id = new.server.0;
    let at = directory.join(format!("metadata-{id}"));
    ensure!(
        !at.join("data").join("IDENTITY").exists(),
        "{} belongs to a server that has already run; choose another id",
        at.display()
    );
    let (mut config, start) = parse_joining(&joining_metadata(directory, file, new)?)?;
    config.encryption = encryption::inherited(&template(directory, "metadata", id)?)?;
    write_metadata(&at, (config, start), issued)
}

/// Parses the result of [`joining_metadata`]: the configuration to write, and the kind of the first start.
pub fn parse_joining(text: &str) -> Result<(holdfast_metadata_server::config::Config, disk::Start)> {
    let mut config: holdfast_metadata_server::config::Config = toml::from_str(text)?;
    let start = config.first_start.as_ref().map_or(disk::Start::Join, |allowed| allowed.how);
    config.first_start.take_if(|allowed| allowed.until == 0);
    Ok((config, start))
}

fn write_metadata(
    at: &Path,
    (mut config, start): (holdfast_metadata_server::config::Config, disk::Start),
    issued: &Issued,
) -> Result<PathBuf> {
    write_certificate(at, issued)?;
    if Pods::of_address(&config.address).is_none() {
        choose_port(&mut config.telemetry_address)?;
        disk::prepare(&at.join("data"), start)?;
    }
    write(&at.join("config.toml"), &toml::to_string(&config)?).map(|()| at.join("config.toml"))
}

/// Moves telemetry to a port that is free on this host, because the template's may be in use.
pub fn choose_port(telemetry_address: &mut String) -> Result<()> {
    if telemetry_address != "off" {
        *telemetry_address = telemetry(ports::free_tcp().context("no free port for telemetry")?.1);
    }
    Ok(())
}

/// Writes the directory of a host that has joined with a token, and returns the command that uses it.
pub(crate) fn write_joined(at: &Path, Invitation { holder, config }: &Invitation, issued: &Issued) -> Result<String> {
    Ok(match holder {
        Holder::Metadata(_) => {
            format!("holdfast metadata --config {}", write_metadata(at, parse_joining(config)?, issued)?.display())
        }
        Holder::Storage(_) => {
            format!("holdfast storage --config {}", write_storage(at, toml::from_str(config)?, issued)?.display())
        }
        Holder::Client(_) | Holder::Admin(_) => {
            write_certificate(&at.join(CREDENTIAL_FILES), issued)?;
            write(&at.join(CLUSTER_FILE), config)?;
            format!("export HOLDFAST_CLUSTER={}", at.join(CLUSTER_FILE).display())
        }
    })
}

/// The config.toml of a metadata server that joins, modelled on another server's.
pub fn joining_metadata(directory: &Path, file: &ClusterFile, new: &NewServer) -> Result<String> {
    let id = new.server.0;
    let address = new.address.as_str();
    let template = &template(directory, "metadata", id)?;
    // Parse the file directly, so that its paths stay relative to its directory.
    let text = std::fs::read_to_string(template).with_context(|| format!("cannot read {}", template.display()))?;
    let mut config: holdfast_metadata_server::config::Config = toml::from_str(&text)?;
    config.id = id;
    config.shard = (new.shard != ShardId::VOLUMES).then_some(new.shard.0);
    config.address = address.to_owned();
    config.data = "data".into();
    config.authority = "ca.pem".into();
    config.certificate = "cert.pem".into();
    config.key = "key.pem".into();
    config.encryption = config.encryption.take().map(encryption::for_sending);
    config.listen_address = None;
    let how = if new.founds { disk::Start::Form } else { disk::Start::Join };
    // This permission has expired. It only tells the host that writes the directory how to prepare it.
    config.first_start = new.founds.then_some(holdfast_metadata_server::config::FirstStart { how, until: 0 });
    if Pods::of_address(address).is_some() {
        pods::adapt_metadata(&mut config, how)?;
    }
    let server = |id, address: &str| holdfast_metadata_server::config::Server { id, address: address.to_owned() };
    let others = file.metadata.iter().filter(|other| other.id != id);
    config.servers = others.map(|other| server(other.id, &other.address)).collect();
    config.servers.push(server(id, address));
    if let Err(invalid) = config.validate() {
        bail!("{}: {}: {}", template.display(), invalid.key, invalid.reason);
    }
    Ok(toml::to_string(&config)?)
}

/// Writes the directory of a storage node that joins an existing cluster, and returns its configuration's path.
/// Overwrites a directory that was prepared earlier if its node has never started. The node gets a disk in each of
/// `pools`, or else one in the default pool.
pub fn add_storage(
    directory: &Path,
    file: &ClusterFile,
    id: u64,
    address: &str,
    pools: &[String],
    issued: &Issued,
) -> Result<PathBuf> {
    let at = directory.join(format!("storage-{id}"));
    ensure!(!at.join("data").exists(), "{} belongs to a server that has already run; choose another id", at.display());
    let mut config: storage::Config = toml::from_str(&joining_storage(directory, file, id, address)?)?;
    config.encryption = encryption::inherited(&template(directory, "storage", id)?)?;
    config.disks[0].pool = pools.first().cloned();
    let further =
        |(id, pool): (u32, &String)| storage::DiskConfig::new(id, format!("data-{id}").into(), Some(pool.clone()));
    config.disks.extend((1..).zip(pools).skip(1).map(further));
    write_storage(&at, config, issued)
}

fn write_storage(at: &Path, mut config: storage::Config, issued: &Issued) -> Result<PathBuf> {
    write_certificate(at, issued)?;
    if Pods::of_address(&config.address).is_none() {
        choose_port(&mut config.telemetry_address)?;
    }
    write(&at.join("config.toml"), &toml::to_string(&config)?).map(|()| at.join("config.toml"))
}

/// The config.toml of a storage node that joins, modelled on another node's.
pub fn joining_storage(directory: &Path, file: &ClusterFile, id: u64, address: &str) -> Result<String> {
    let template = &template(directory, "storage", id)?;
    let text = std::fs::read_to_string(template).with_context(|| format!("cannot read {}", template.display()))?;
    let mut config: storage::Config = toml::from_str(&text)?;
    config.id = id;
    config.address = address.to_owned();
    config.authority = "ca.pem".into();
    config.certificate = "cert.pem".into();
    config.key = "key.pem".into();
    config.encryption = config.encryption.take().map(encryption::for_sending);
    // The template's labels and disks do not apply to the new node. The operator sets them in this file.
    config.labels = Vec::new();
    config.disks = vec![storage::DiskConfig::new(1, "data".into(), None)];
    config.listen_address = None;
    if Pods::of_address(address).is_some() {
        pods::adapt_storage(&mut config);
    }
    let server = |s: &MetadataAddress| storage::MetadataServer { id: s.id, address: s.address.clone() };
    config.metadata = file.metadata.iter().map(server).collect();
    if let Err(invalid) = config.validate() {
        bail!("{}: {}: {}", template.display(), invalid.key, invalid.reason);
    }
    Ok(toml::to_string(&config)?)
}

/// Renames a removed server's config.toml, so that its directory is kept but the server is no longer started.
pub fn retire(directory: &Path, kind: &str, id: u64) -> Result<()> {
    let config = directory.join(format!("{kind}-{id}")).join("config.toml");
    if config.is_file() {
        std::fs::rename(&config, config.with_file_name("config.toml.removed"))?;
    }
    Ok(())
}

/// Rewrites cluster.toml with these metadata servers.
pub fn rewrite(path: &Path, metadata: &[MetadataAddress]) -> Result<()> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut table: toml::Table = text.parse().with_context(|| format!("{} is not valid TOML", path.display()))?;
    table.insert("metadata".into(), toml::Value::try_from(metadata)?);
    replace_cluster_file(path, &toml::to_string(&table)?)
}

/// The config.toml paths of the servers of one kind, ordered by id.
pub fn servers(directory: &Path, kind: &str) -> Result<Vec<PathBuf>> {
    let found = numbered(directory, kind, "config.toml")?;
    ensure!(!found.is_empty(), "{} has no {kind}-1/config.toml", directory.display());
    Ok(found.into_values().collect())
}

/// The directory of the cluster file that names these certificates, if `init`, `host` or `credential create` wrote it.
pub fn directory_around(file: &ClusterFile) -> PathBuf {
    let authority = std::path::absolute(&file.tls.authority).unwrap_or_default();
    authority.ancestors().nth(2).unwrap_or(Path::new("/")).into()
}

/// The path of a server's configuration in a cluster's directory.
pub fn config_of(directory: &Path, server: Holder) -> PathBuf {
    let (kind, id) = kind_and_id(server);
    directory.join(format!("{kind}-{id}")).join("config.toml")
}

/// The word for a server in commands and in the names of directories, and its id.
pub fn kind_and_id(server: Holder) -> (&'static str, u64) {
    match server {
        Holder::Metadata(id) => ("metadata", id.0),
        Holder::Storage(id) => ("storage", id.0),
        Holder::Client(id) => ("client", id),
        Holder::Admin(id) => ("admin", id),
    }
}

/// An id for a server of this kind above all that are `used`, and without a configuration here.
pub fn unused_id(directory: &Path, kind: &str, used: impl Iterator<Item = u64>) -> u64 {
    let prepared = numbered(directory, kind, "config.toml").unwrap_or_default();
    let first = used.max().unwrap_or(0).saturating_add(1);
    (first..=u64::MAX).find(|id| !prepared.contains_key(id)).unwrap_or(first)
}

/// The ids of the servers of both kinds that have a config.toml here.
pub fn ids(directory: &Path) -> Result<std::collections::BTreeSet<u64>> {
    let metadata = numbered(directory, "metadata", "config.toml")?;
    Ok(metadata.into_keys().chain(numbered(directory, "storage", "config.toml")?.into_keys()).collect())
}

/// The configuration of a server other than `id`. A removed one will do: servers that join by token leave none here.
fn template(directory: &Path, kind: &str, id: u64) -> Result<PathBuf> {
    let present = numbered(directory, kind, "config.toml")?;
    let removed = numbered(directory, kind, "config.toml.removed")?;
    let other = present.into_iter().chain(removed).find(|(number, _)| *number != id);
    other.map(|(_, path)| path).with_context(|| {
        format!(
            "{} has no other {kind}-N/config.toml to use as a template; run this where `init` was run",
            directory.display()
        )
    })
}

/// The files `KIND-N/FILE` that exist, by N.
fn numbered(directory: &Path, kind: &str, file: &str) -> Result<std::collections::BTreeMap<u64, PathBuf>> {
    let mut found = std::collections::BTreeMap::new();
    for entry in std::fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(kind)?.strip_prefix('-')?.parse::<u64>().ok());
        let config = directory.join(&name).join(file);
        if let Some(number) = number.filter(|_| config.is_file()) {
            found.insert(number, config);
        }
    }
    Ok(found)
}
