//! Starts and stops a host's processes through systemd, or else names the commands that run them.

use crate::local::drop_in::DropIn;
use crate::local::host_dir::{self, HostDir};
use crate::local::paths::{check_reachable, quote};
use anyhow::{Context, Result, ensure};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// It exists if systemd manages this host: sd_booted(3).
pub const BOOTED: &str = "/run/systemd/system";
pub const DROP_INS: &str = "/etc/systemd/system";
pub const DROP_IN: &str = "disks.conf";
/// What the units themselves protect.
const OF_UNITS: &str = "ProtectSystem=full";

/// A process of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    Metadata(u64),
    Storage(u64),
    /// The agent, and on a voter the registrar.
    Host,
}

impl Service {
    pub fn unit(self) -> String {
        match self {
            Self::Metadata(id) => format!("holdfast-metadata@{id}.service"),
            Self::Storage(id) => format!("holdfast-storage@{id}.service"),
            Self::Host => "holdfast-host.service".into(),
        }
    }

    fn drop_in(self) -> PathBuf {
        Path::new(DROP_INS).join(format!("{}.d", self.unit())).join(DROP_IN)
    }
}

/// How a host runs its processes.
pub struct Services<'a> {
    host_dir: &'a HostDir,
    /// Why systemd cannot run them.
    obstacle: Option<&'static str>,
}

impl<'a> Services<'a> {
    pub fn of(host_dir: &'a HostDir) -> Self {
        let obstacle = if !host_dir.is_default() {
            Some("the systemd units use only the default --directory")
        } else if !Path::new(BOOTED).is_dir() {
            Some("this host does not run systemd")
        } else if systemctl(&["cat", &Service::Host.unit()]).is_err() {
            Some("the package's systemd units are not installed")
        } else {
            None
        };
        Self { host_dir, obstacle }
    }

    /// Why the operator has to start and stop the processes. `None` with systemd.
    pub fn obstacle(&self) -> Option<&'static str> {
        self.obstacle
    }

    pub fn has_systemd(&self) -> bool {
        self.obstacle.is_none()
    }

    /// With systemd, gives a service its directories, and starts it now and at every boot. A running one restarts
    /// only if it could not write to all of them.
    pub fn start(&self, service: Service, disks: &[PathBuf]) -> Result<()> {
        if !self.has_systemd() {
            return Ok(());
        }
        let is_changed = self.equip(service, disks)?;
        // `enable` also reloads the units.
        systemctl(&["enable", "--now", &service.unit()])?;
        if is_changed { systemctl(&["restart", &service.unit()]) } else { Ok(()) }
    }

    /// Makes a service read its configuration again. Without systemd, it asks the operator to.
    pub fn restart(&self, service: Service, disks: &[PathBuf]) -> Result<()> {
        if !self.has_systemd() {
            eprintln!("Restart this command if it runs: {}", self.command(service));
            return Ok(());
        }
        self.equip(service, disks)?;
        systemctl(&["daemon-reload"])?;
        systemctl(&["restart", &service.unit()])
    }

    /// Gives a service its directories. Returns whether a running one could not write to all of them.
    fn equip(&self, service: Service, disks: &[PathBuf]) -> Result<bool> {
        let own = match service {
            Service::Metadata(id) => vec![self.host_dir.server("metadata", id), self.host_dir.data("metadata", id)],
            Service::Storage(id) => vec![self.host_dir.server("storage", id)],
            Service::Host => Vec::new(),
        };
        // chown(1) changes the top directory last.
        let owner = |path: &PathBuf| path.metadata().ok().map(|found| found.uid());
        // After a reinstallation, the user may have another id than the owner of the data.
        let is_foreign = |path: &&PathBuf| owner(path).is_some_and(|id| id == 0 || Some(id) != owner(&own[0]));
        for directory in own.iter().chain(disks).filter(is_foreign) {
            run(Command::new("chown").args(["-R", "holdfast:"]).arg(directory))?;
        }
        own.iter().chain(disks).try_for_each(|directory| check_reachable(directory))?;
        let of_copy = self.disks_of_copy(service);
        let disks = &[disks, &of_copy].concat();
        let before = std::fs::read_to_string(service.drop_in()).unwrap_or_default();
        if let Some(text) = DropIn(&before).mended(disks) {
            write_drop_in(&service.drop_in(), &text)?;
        }
        Ok(!before.is_empty() && !disks.iter().all(|disk| DropIn(&before).allows(disk)))
    }

    /// The disks to which a metadata server may have to write its copy, and which its unit makes read-only.
    fn disks_of_copy(&self, service: Service) -> Vec<PathBuf> {
        let record = self.host_dir.record().ok().flatten().filter(|_| matches!(service, Service::Metadata(_)));
        let disks = record.and_then(|record| record.settings).map(|settings| settings.disks).unwrap_or_default();
        disks.into_iter().filter(|disk| !DropIn(OF_UNITS).allows(disk)).collect()
    }

    /// With systemd, stops a service for good.
    pub fn stop(&self, service: Service) -> Result<()> {
        if !self.has_systemd() {
            return Ok(());
        }
        host_dir::remove(&service.drop_in())?;
        // It stays if the operator has added a file.
        let _ = service.drop_in().parent().map(std::fs::remove_dir);
        systemctl(&["disable", "--now", &service.unit()])
    }

    /// The line of shell that runs a service in the foreground.
    pub fn command(&self, service: Service) -> String {
        let program = quote(&std::env::current_exe().unwrap_or_else(|_| "holdfast".into()));
        let config = |kind, id| quote(&self.host_dir.server(kind, id).join("config.toml"));
        match service {
            Service::Metadata(id) => format!("{program} metadata --config {}", config("metadata", id)),
            Service::Storage(id) => format!("{program} storage --config {}", config("storage", id)),
            Service::Host => format!("{program} host serve --directory {}", quote(self.host_dir.path())),
        }
    }
}

pub fn write_drop_in(path: &Path, text: &str) -> Result<()> {
    std::fs::create_dir_all(path.parent().context("the drop-in has no directory")?)?;
    holdfast_durable::replace(path, text.as_bytes()).with_context(|| format!("cannot write {}", path.display()))
}

pub fn systemctl(arguments: &[&str]) -> Result<()> {
    run(Command::new("systemctl").args(arguments))
}

fn run(command: &mut Command) -> Result<()> {
    let said = command.stdin(Stdio::null()).output().with_context(|| format!("cannot run {command:?}"))?;
    let complaint = String::from_utf8_lossy(&said.stderr);
    ensure!(said.status.success(), "{command:?} failed: {}; correct that and repeat this command", complaint.trim());
    Ok(())
}
