//! What a host brings to a cluster: addresses, disks and labels. They are checked before the cluster hears of them.

use crate::local::paths;
use anyhow::{Context, Result, bail, ensure};
use holdfast_args::hosts::Host;
use holdfast_args::{DiskEncryption, DiskKeySource, Resources};
use holdfast_client::MetadataAddress;
use holdfast_datadir::Encryption;
use holdfast_rpc::Role;
use holdfast_setup::layout;
use holdfast_storage_server::chunk_store::DiskIdentity;
use holdfast_wire::hosts::machine_of;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::net::{TcpListener, ToSocketAddrs, UdpSocket};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The default ports of the metadata server, the storage node and the registrar. The first two are those of the chart.
const PORTS: [u16; 3] = [4100, 4200, 4300];
/// The units cannot see these directories: `ProtectHome` and `PrivateTmp`.
pub const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

/// The addresses, disks and labels of a host's servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerSettings {
    pub metadata_address: String,
    pub storage_address: String,
    /// Used while the host votes.
    pub registrar_address: String,
    /// Absolute, and without symbolic links. The node keeps its data in a new directory inside each.
    pub disks: Vec<PathBuf>,
    /// None, one for all disks, or one for each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<String>,
    pub labels: Vec<(String, String)>,
    /// The port of the metadata server's metrics. The storage node has the next. `None`: free ports on loopback.
    pub metrics_port: Option<u16>,
    /// How the data directories are encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
}

impl ServerSettings {
    /// Checks the arguments, and creates the disks' directories. `host` stands for a missing `--address`.
    pub fn new(given: &Resources, host: impl FnOnce() -> Result<Host>, has_systemd: bool) -> Result<Self> {
        let [metadata_address, storage_address, registrar_address] = match &given.address {
            Some(host) => addresses(host)?,
            None => addresses(&host()?)?,
        };
        check_port(&metadata_address, "UDP", UdpSocket::bind)?;
        check_port(&storage_address, "TCP", TcpListener::bind)?;
        let disks = prepare_disks(given, has_systemd)?;
        let (pools, labels) = (given.pools.clone(), given.labels_after(&[]));
        let metrics_port = given.metrics_port.filter(|port| *port != 0);
        let encryption = given.encryption.over(None)?;
        let settings = Self {
            metadata_address,
            storage_address,
            registrar_address,
            disks,
            pools,
            labels,
            metrics_port,
            encryption,
        };
        settings.check_metrics(&[])?;
        Ok(settings)
    }

    /// Supplies the arguments that were not given, except the address.
    pub fn fill_in(self, given: &mut Resources) {
        if given.pools.is_empty() && (given.disks.is_empty() || given.disks == self.disks) {
            given.pools = self.pools;
        }
        if given.disks.is_empty() {
            given.disks = self.disks;
        }
        given.labels = given.labels_after(&self.labels);
        given.metrics_port = given.metrics_port.or(self.metrics_port);
        if let Some(former) = self.encryption.filter(|_| !given.encryption.is_given()) {
            let source = DiskKeySource { disk_key_file: former.key_file, disk_key_command: former.key_command };
            given.encryption = DiskEncryption { source, disk_encrypted: former.declared };
        }
    }

    /// The settings of a new server here. Of a registrar's, it keeps only that no directory may be plain.
    pub fn encryption_for(&self, of_registrar: Option<&Encryption>) -> Option<Encryption> {
        self.encryption.clone().or_else(|| of_registrar.map(|_| Encryption::default()))
    }

    /// The pool of the disk at this position.
    pub fn pool_of(&self, disk: usize) -> Option<String> {
        self.pools.get(disk).or(self.pools.first()).cloned()
    }

    /// The settings with the given address, labels and metrics. `host` stands for a missing `--address` unless the
    /// machine still `has_former` one. The ports stay unless one is given.
    pub fn changed(&self, given: &Resources, has_former: bool, host: impl FnOnce() -> Result<Host>) -> Result<Self> {
        let mut new = self.clone();
        let former = [&self.metadata_address, &self.storage_address, &self.registrar_address];
        if let Some(host) = given.address.clone().map(Ok).or_else(|| (!has_former).then(host)).transpose()? {
            let with_port = |old: &String| with_machine(old, host.name());
            [new.metadata_address, new.storage_address, new.registrar_address] =
                if host.first_port().is_some() { addresses(&host)? } else { former.map(with_port) };
        }
        if new.storage_address != self.storage_address {
            check_port(&new.storage_address, "TCP", TcpListener::bind)?;
        }
        if new.metadata_address != self.metadata_address {
            check_port(&new.metadata_address, "UDP", UdpSocket::bind)?;
        }
        new.labels = given.labels_after(&self.labels);
        new.metrics_port = given.metrics_port.or(self.metrics_port).filter(|port| *port != 0);
        new.check_metrics(&self.metrics().unwrap_or_default())?;
        Ok(new)
    }

    /// Where the metadata server and the storage node serve their metrics.
    fn metrics(&self) -> Option<[String; 2]> {
        let (name, _) = self.storage_address.rsplit_once(':')?;
        let first = u32::from(self.metrics_port?);
        Some([first, first + 1].map(|port| format!("{name}:{port}")))
    }

    /// Checks the ports for metrics, except those that this host has `taken` already.
    fn check_metrics(&self, taken: &[String]) -> Result<()> {
        let remedy = "choose another --metrics-port";
        for address in self.metrics().iter().flatten().filter(|address| !taken.contains(address)) {
            ensure!(
                ![&self.storage_address, &self.registrar_address].contains(&address),
                "this host needs {address}; {remedy}"
            );
            TcpListener::bind(address).with_context(|| format!("cannot serve metrics on {address}; {remedy}"))?;
        }
        Ok(())
    }

    /// Sets a server's `telemetry-address`.
    pub fn place_metrics(&self, address: &mut String, server: Role) -> Result<()> {
        let Some([of_metadata, of_storage]) = self.metrics() else { return layout::choose_port(address) };
        *address = if server == Role::Metadata { of_metadata } else { of_storage };
        Ok(())
    }

    /// Checks that the registrar could listen.
    pub fn check_registrar(&self) -> Result<()> {
        check_port(&self.registrar_address, "TCP", TcpListener::bind)
    }
}

/// Checks the given disks, and creates their directories.
pub fn prepare_disks(given: &Resources, has_systemd: bool) -> Result<Vec<PathBuf>> {
    let pools = &given.pools;
    ensure!(
        pools.len() <= 1 || pools.len() == given.disks.len(),
        "--pool is given {} times for {} disks; give it once, or once for each --disk",
        pools.len(),
        given.disks.len()
    );
    let mut disks: Vec<PathBuf> = Vec::new();
    for given in &given.disks {
        let disk = prepare_disk(given, has_systemd).with_context(|| format!("--disk {}", given.display()))?;
        ensure!(!disks.contains(&disk), "--disk {} is given twice", given.display());
        if let Some(other) = disks.iter().find(|other| device(other) == device(&disk)) {
            eprintln!("holdfast: warning: {other:?} and {disk:?} are on one file system, whose space counts twice");
        }
        disks.push(disk);
    }
    Ok(disks)
}

/// Where the hosts of these metadata servers have their registrars. The default port may also be the first of three.
pub fn registrars_beside(servers: &[MetadataAddress]) -> Vec<String> {
    let hosts: Vec<Host> = servers.iter().filter_map(|server| server.address.parse().ok()).collect();
    let usual = hosts.iter().filter(|host| host.first_port() == Some(PORTS[0]));
    let in_a_row = hosts.iter().filter_map(|host| registrar_of(host).ok());
    usual.map(|host| format!("{}:{}", host.name(), PORTS[2])).chain(in_a_row).collect()
}

/// `HOST:PORT` on another machine.
pub fn with_machine(address: &str, name: &str) -> String {
    format!("{name}{}", &address[machine_of(address).len()..])
}

/// The registrar of a host with this `--address`.
pub fn registrar_of(host: &Host) -> Result<String> {
    addresses(host).map(|[_, _, registrar]| registrar)
}

fn addresses(host: &Host) -> Result<[String; 3]> {
    let ports = match host.first_port() {
        None => PORTS,
        Some(first) => {
            ensure!(first <= u16::MAX - 2, "--address: a host needs three ports in a row; use a lower first one");
            [first, first + 1, first + 2]
        }
    };
    Ok(ports.map(|port| format!("{}:{port}", host.name())))
}

fn check_port<S>(address: &str, protocol: &str, bind: fn(std::net::SocketAddr) -> std::io::Result<S>) -> Result<()> {
    let remedy = "give an address at which the other hosts reach this one with --address";
    let found = address.to_socket_addrs().with_context(|| format!("cannot resolve {address}; {remedy}"))?;
    let mut is_own = false;
    for at in found.filter(|at| !at.ip().is_unspecified()) {
        match bind(at) {
            Ok(_) => is_own = true,
            Err(error) if matches!(error.kind(), ErrorKind::AddrInUse | ErrorKind::PermissionDenied) => {
                bail!("cannot listen on {address} ({protocol}): {error}; choose other ports with --address HOST:PORT")
            }
            Err(_) => {}
        }
    }
    ensure!(is_own, "{address} is not an address of this host; {remedy}");
    Ok(())
}

fn device(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|found| found.dev())
}

fn prepare_disk(given: &Path, has_systemd: bool) -> Result<PathBuf> {
    let check_name = |path: &Path| {
        let is_plain =
            path.to_str().is_some_and(|text| !text.contains(|c: char| c.is_control() || "\"'\\".contains(c)));
        ensure!(is_plain, "use a name in UTF-8 without quotes, backslashes or control characters");
        let hidden = HIDDEN.iter().find(|top| has_systemd && path.starts_with(top));
        hidden.map_or(Ok(()), |top| bail!("the services cannot see {top}; use a directory such as /srv/holdfast"))
    };
    let absolute = std::path::absolute(given)?;
    check_name(&absolute)?;
    let kind = absolute.metadata().ok().map(|found| found.file_type());
    let is_device = absolute.starts_with("/dev") && !absolute.starts_with("/dev/shm");
    ensure!(
        !is_device && !kind.is_some_and(|kind| kind.is_block_device()),
        "Holdfast formats no device; make a file system on it, mount that through /etc/fstab, and give the mount point"
    );
    ensure!(kind.is_none_or(|kind| kind.is_dir()), "it is not a directory");
    // A disk that already has data gets a finding instead.
    let has_store = |path: &Path| DiskIdentity::of_directory(path).is_some();
    let has_data = || {
        has_store(&absolute)
            || std::fs::read_dir(&absolute).into_iter().flatten().flatten().any(|inner| has_store(&inner.path()))
    };
    if let Some(reason) = holdfast_mounts::refusal_of_data(&absolute).filter(|_| !has_data()) {
        bail!(reason);
    }
    let fstab = std::fs::read_to_string("/etc/fstab").unwrap_or_default();
    if let Some(point) = mount_points(&fstab).find(|point| absolute.starts_with(point) && !is_mounted(point)) {
        // The data would fill the file system below, and be hidden by the next mount.
        bail!("/etc/fstab lists {0}, but nothing is mounted there; run: mount {0}", paths::quote(&point));
    }
    if let Some(parent) = absolute.parent().filter(|parent| !parent.is_dir()) {
        // A mistyped path, or one below a disk that is not mounted, would put the data on the system disk.
        bail!("there is no directory {}; correct the path, mount its disk, or create it", paths::quote(parent));
    }
    std::fs::DirBuilder::new().recursive(true).mode(0o755).create(&absolute).context("cannot create it")?;
    let disk = absolute.canonicalize()?;
    check_name(&disk)?;
    rustix::fs::access(&disk, rustix::fs::Access::WRITE_OK).context("cannot write to it")?;
    if has_systemd {
        paths::check_reachable(&disk)?;
    }
    if device(&disk) == device(Path::new("/")) {
        eprintln!("holdfast: {disk:?} is on the root file system");
    }
    if let Some(warning) = holdfast_storage_server::in_memory_warning(&disk) {
        eprintln!("holdfast: warning: {warning}");
    }
    Ok(disk)
}

/// The mount points in an fstab, except the root.
fn mount_points(fstab: &str) -> impl Iterator<Item = PathBuf> {
    let entries = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
    let points = entries.filter_map(|line| line.split_whitespace().nth(1));
    points
        .filter(|point| point.starts_with('/') && *point != "/")
        .map(|point| PathBuf::from(point.replace("\\040", " ")))
}

fn is_mounted(point: &Path) -> bool {
    point.canonicalize().is_ok_and(|real| holdfast_mounts::mounted_at(&real).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_fstab_names_its_mount_points() {
        let fstab = "# /old xfs\nUUID=1 / ext4 defaults\n\nUUID=2 none swap sw\nUUID=3\t/srv/disk\\0401 xfs nofail\n";
        assert_eq!(mount_points(fstab).collect::<Vec<_>>(), [PathBuf::from("/srv/disk 1")]);
    }
}
