//! The soak's faults, and how often a site has each. Host N runs `metadata-N` and `storage-N`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use super::Site;
use crate::chaos::LIMIT;

pub(super) const HOSTS: u64 = 3;
/// How long a fault lasts. The cluster must have gone on without the host long before.
const AWAY: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// Both servers get `SIGTERM`.
    Restart,
    /// The host loses power, so it closes no connection and loses what it has not synced.
    Crash,
    Freeze,
    CutLink,
    /// The storage node's disk returns errors, and is then replaced with an empty one.
    DeadDisk,
    /// All hosts lose power, the clients' too. The stall counts from when it returns.
    PowerCut,
}

impl Fault {
    pub(super) const ALL: [Self; 6] =
        [Self::Restart, Self::Crash, Self::Freeze, Self::CutLink, Self::DeadDisk, Self::PowerCut];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Restart => "planned restart",
            Self::Crash => "crash",
            Self::Freeze => "freeze",
            Self::CutLink => "cut link",
            Self::DeadDisk => "dead disk",
            Self::PowerCut => "power cut",
        }
    }

    pub(super) fn on(self, host: u64) -> String {
        if self == Self::PowerCut { self.name().into() } else { format!("{} of host {host}", self.name()) }
    }

    /// How often the whole site has it in a year.
    pub(super) fn yearly(self) -> f64 {
        let of_each_host = match self {
            Self::Restart => 12.0,
            Self::Crash => 4.0,
            Self::Freeze | Self::CutLink => 2.0,
            Self::DeadDisk => 0.2,
            Self::PowerCut => return 1.0,
        };
        of_each_host * HOSTS as f64
    }

    /// Whether the mounts and the processes of the host `spared` survive this fault of `host`.
    pub(super) fn leaves_running(self, host: u64, spared: u64) -> bool {
        match self {
            Self::Freeze | Self::CutLink => true,
            Self::Restart | Self::Crash | Self::DeadDisk => host != spared,
            Self::PowerCut => false,
        }
    }
}

pub(super) fn servers_of(host: u64) -> [String; 2] {
    [format!("storage-{host}"), format!("metadata-{host}")]
}

impl Site {
    /// Injects a fault and heals it.
    pub(super) fn inject(&mut self, fault: Fault, host: u64) -> Result<()> {
        let servers = servers_of(host);
        let network = self.cluster.network().context("the cluster has a network")?.clone();
        let plug = |is_in| servers.iter().try_for_each(|name| network.plug(name, is_in));
        match fault {
            Fault::Restart => {
                servers.iter().try_for_each(|name| self.cluster.server(name)?.signal(Signal::TERM))?;
                for name in &servers {
                    let status = self.cluster.server(name)?.wait_ended(LIMIT)?;
                    ensure!(status.success(), "{name} ended with {status} on a planned stop");
                }
                std::thread::sleep(AWAY);
                self.start_servers(&servers)
            }
            Fault::Crash => {
                plug(false)?;
                servers.iter().try_for_each(|name| self.cluster.cut_power_of(name))?;
                std::thread::sleep(AWAY);
                servers.iter().try_for_each(|name| self.cluster.remount_disk_of(name))?;
                plug(true)?;
                self.start_servers(&servers)
            }
            Fault::Freeze => {
                servers.iter().try_for_each(|name| self.cluster.server(name)?.suspend())?;
                std::thread::sleep(AWAY);
                servers.iter().try_for_each(|name| self.cluster.server(name)?.signal(Signal::CONT))
            }
            Fault::CutLink => {
                plug(false)?;
                std::thread::sleep(AWAY);
                plug(true)
            }
            Fault::DeadDisk => self.replace_disk(&servers[0]),
            Fault::PowerCut => self.cut_power(),
        }
    }

    fn start_servers(&mut self, names: &[String]) -> Result<()> {
        names.iter().try_for_each(|name| self.cluster.server(name)?.start())?;
        names.iter().try_for_each(|name| self.cluster.server(name)?.wait_ready(LIMIT).map(drop))
    }

    fn replace_disk(&mut self, node: &str) -> Result<()> {
        self.cluster.shut_down_disk_of(node)?;
        std::thread::sleep(AWAY);
        self.cluster.server(node)?.kill()?;
        self.cluster.remount_disk_of(node)?;
        let data = self.cluster.folder().join("cluster").join(node).join("data");
        std::fs::remove_dir_all(&data)?;
        std::fs::create_dir(&data)?;
        std::fs::write(data.join("new-disk"), "")?;
        self.cluster.restart(node)
    }

    fn cut_power(&mut self) -> Result<()> {
        let postmaster = self.database.suspend();
        self.work.power_off(true);
        self.cluster.cut_power()?;
        postmaster.kill()?;
        let servers: Vec<String> = (1..=HOSTS).flat_map(servers_of).collect();
        servers.iter().try_for_each(|name| self.cluster.remount_disk_of(name))?;
        self.work.forget_stalls();
        self.start_servers(&servers)?;
        self.mounts.iter().try_for_each(|mount| self.cluster.mounted(*mount).process().start())?;
        self.mounts.iter().try_for_each(|mount| self.cluster.mounted(*mount).wait_ready())?;
        self.work.power_off(false);
        Ok(())
    }
}
