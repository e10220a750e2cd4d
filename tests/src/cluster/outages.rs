//! Cuts and restores the power of a cluster's hosts and disks.

use anyhow::{Context, Result};

use super::Cluster;

impl Cluster {
    /// Cuts the power of all disks and hosts at once, including the clients'. No process runs afterwards.
    ///
    /// # Errors
    /// When the cluster was not made with `power_loss`, or the kernel refuses.
    pub fn cut_power(&mut self) -> Result<()> {
        let domain = self.power.as_ref().context("this cluster's power cannot be cut")?;
        let armed = domain.arm(None)?;
        armed.cut()?;
        for server in &mut self.servers {
            server.kill()?;
        }
        for mount in &mut self.mounts {
            mount.kill()?;
        }
        Ok(())
    }

    /// Restores power: mounts the disks, and starts the servers and mounts.
    ///
    /// # Errors
    /// When a disk, a server or a mount does not come back.
    pub fn restore_power(&mut self) -> Result<()> {
        self.restore_power_of_servers()?;
        for mount in &mut self.mounts {
            mount.restart()?;
        }
        Ok(())
    }

    /// Restores power to the servers only.
    ///
    /// # Errors
    /// When a disk or a server does not come back.
    pub fn restore_power_of_servers(&mut self) -> Result<()> {
        self.power.as_ref().context("this cluster's power cannot be cut")?.restore(None)?;
        self.start_all()
    }

    /// Cuts the power of one server's host. Its process dies and its unsynced data is lost.
    ///
    /// # Errors
    /// As [`Cluster::cut_power`].
    pub fn cut_power_of(&mut self, name: &str) -> Result<()> {
        self.shut_down_disk_of(name)?;
        self.server(name)?.kill()
    }

    /// Makes one server's file system return `EIO` while its process keeps running.
    ///
    /// # Errors
    /// As [`Cluster::cut_power`].
    pub fn shut_down_disk_of(&self, name: &str) -> Result<()> {
        let at = self.folder.join("cluster").join(name);
        self.power.as_ref().context("this cluster's power cannot be cut")?.arm(Some(&at))?.cut()
    }

    /// Restores the power of one host and starts its server.
    ///
    /// # Errors
    /// When its disk or the server does not come back.
    pub fn restore_power_of(&mut self, name: &str) -> Result<()> {
        self.remount_disk_of(name)?;
        self.restart(name)
    }

    /// Restores the power of one server's disk. The server must not be running.
    ///
    /// # Errors
    /// When the disk does not come back.
    pub fn remount_disk_of(&self, name: &str) -> Result<()> {
        let at = self.folder.join("cluster").join(name);
        self.power.as_ref().context("this cluster's power cannot be cut")?.restore(Some(&at))
    }
}
