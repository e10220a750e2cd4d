//! Several hosts on one machine: a network namespace for each, joined by a bridge in another namespace.
//!
//! * Addresses (10.213.0.0/24) exist only inside these namespaces. The machine's own network is unchanged.
//! * Only the network is separate. Files, processes and mounts are shared, so a mount made inside is visible outside.

use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::command::{shell, system_path};
use crate::janitor::Janitor;
use crate::told::Told;

static NEXT: AtomicU32 = AtomicU32::new(0);
const LIMIT: Duration = Duration::from_secs(20);

/// A network of hosts.
#[derive(Debug, Clone)]
pub struct Network {
    prefix: String,
    hosts: Vec<String>,
}

impl Network {
    /// Makes one host for each name.
    ///
    /// # Errors
    /// When this is not root, or the kernel has no namespaces, veth pairs or bridges.
    pub fn create(hosts: &[String], janitor: &Janitor) -> Result<Self> {
        assert!(hosts.len() < 250, "the last number of an address names the host");
        let prefix = format!("hf{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let network = Self { prefix, hosts: hosts.to_vec() };
        let switch = network.namespace("switch");
        janitor.promise(&format!("ip netns del {switch}"))?;
        shell(
            &format!("ip netns add {switch}; ip -n {switch} link add br0 type bridge; ip -n {switch} link set br0 up"),
            LIMIT,
        )?;
        for (number, host) in hosts.iter().enumerate() {
            let (inside, port) = (network.namespace(host), format!("port{number}"));
            janitor.promise(&format!("ip netns del {inside}"))?;
            shell(
                &format!(
                    "ip netns add {inside}
                     ip link add eth0 netns {inside} type veth peer name {port} netns {switch}
                     ip -n {inside} addr add {}/24 dev eth0
                     ip -n {inside} link set lo up; ip -n {inside} link set eth0 up
                     ip -n {switch} link set {port} master br0; ip -n {switch} link set {port} up",
                    Self::address_of(number)
                ),
                LIMIT,
            )?;
        }
        Ok(network)
    }

    fn address_of(number: usize) -> String {
        format!("10.213.0.{}", number + 1)
    }

    fn namespace(&self, host: &str) -> String {
        format!("{}-{host}", self.prefix)
    }

    fn number(&self, host: &str) -> Result<usize> {
        self.hosts.iter().position(|known| known == host).with_context(|| format!("no host {host}"))
    }

    /// The address of `host`, inside the namespaces.
    ///
    /// # Errors
    /// When there is no such host.
    pub fn address(&self, host: &str) -> Result<String> {
        Ok(Self::address_of(self.number(host)?))
    }

    /// A command prefix that runs a command on `host`. It avoids `ip netns exec`, which hides mounts.
    ///
    /// # Errors
    /// When there is no such host.
    pub fn on(&self, host: &str) -> Result<Vec<String>> {
        self.number(host)?;
        Ok(vec!["nsenter".to_string(), format!("--net=/run/netns/{}", self.namespace(host))])
    }

    /// Unplugs `host`'s cable, or plugs it in again.
    ///
    /// # Errors
    /// When there is no such host.
    pub fn plug(&self, host: &str, in_it_is: bool) -> Result<()> {
        shell(&self.plug_command(host, in_it_is)?, LIMIT)?;
        Ok(())
    }

    /// Drops the packets that enter `host` (`hook` is `input`) or leave it (`output`) and match the nft(8) expression
    /// `which`. An empty expression matches all packets.
    ///
    /// # Errors
    /// When there is no such host, or nft is not installed.
    pub fn drop_on(&self, host: &str, hook: &str, which: &str) -> Result<()> {
        shell(&self.drop_command(host, hook, which)?, LIMIT).map(drop)
    }

    fn drop_command(&self, host: &str, hook: &str, which: &str) -> Result<String> {
        let words = self.on(host)?.join(" ");
        let rules = format!(
            "table inet faults {{ chain {hook} {{ type filter hook {hook} priority 0; policy accept; {which} counter drop; }}; }}"
        );
        Ok(format!("{words} nft -f - <<<'{rules}'"))
    }

    /// Partitions `these` hosts from `those`, until [`Network::drop_nothing_on`] is called for each of `these`.
    ///
    /// # Errors
    /// As [`Network::drop_on`].
    pub fn part(&self, these: &[String], those: &[String]) -> Result<()> {
        shell(&self.part_command(these, those)?, LIMIT).map(drop)
    }

    /// Like [`Network::part`], and returns a shell that heals the partition at its next line, and answers `healed`.
    ///
    /// A test that has files open on the mount that is cut off needs this. Any program that it starts meanwhile closes
    /// its copies of those descriptors, which can wait until the partition has healed.
    ///
    /// # Errors
    /// As [`Network::drop_on`].
    pub fn part_until_told(&self, these: &[String], those: &[String]) -> Result<Told> {
        let part = self.part_command(these, those)?;
        let heal = these.iter().map(|host| self.heal_command(host)).collect::<Result<Vec<_>>>()?.join("; ");
        let script = format!("read; {part}; echo parted; read; {heal}; echo healed");
        let mut told = Told::start(Command::new("bash").args(["-e", "-c", &script]).env("PATH", system_path()));
        assert_eq!(told.ask(""), "parted");
        Ok(told)
    }

    fn part_command(&self, these: &[String], those: &[String]) -> Result<String> {
        let those = those.iter().map(|host| self.address(host)).collect::<Result<Vec<_>>>()?.join(", ");
        let mut lines = Vec::new();
        for host in these {
            lines.push(self.drop_command(host, "output", &format!("ip daddr {{ {those} }}"))?);
            lines.push(self.drop_command(host, "input", &format!("ip saddr {{ {those} }}"))?);
        }
        Ok(lines.join("; "))
    }

    /// All hosts.
    pub fn hosts(&self) -> &[String] {
        &self.hosts
    }

    /// Undoes every [`Network::drop_on`] of a host.
    ///
    /// # Errors
    /// When nothing was dropped there.
    pub fn drop_nothing_on(&self, host: &str) -> Result<()> {
        shell(&self.heal_command(host)?, LIMIT).map(drop)
    }

    fn heal_command(&self, host: &str) -> Result<String> {
        Ok(format!("{} nft delete table inet faults", self.on(host)?.join(" ")))
    }

    /// The line of shell that [`Network::plug`] runs.
    ///
    /// # Errors
    /// When there is no such host.
    pub fn plug_command(&self, host: &str, in_it_is: bool) -> Result<String> {
        let (switch, number) = (self.namespace("switch"), self.number(host)?);
        let state = if in_it_is { "up" } else { "down" };
        Ok(format!("ip -n {switch} link set port{number} {state}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_connect_until_unplugged_and_leak_nothing() {
        if !rustix::process::geteuid().is_root() {
            crate::skip(
                "namespaces::hosts_connect_until_unplugged_and_leak_nothing",
                "only root makes network namespaces",
            );
            return;
        }
        let janitor = Janitor::start().expect("bash starts");
        let hosts = ["a", "b"].map(str::to_string);
        let network = Network::create(&hosts, &janitor).expect("made");
        // A server on `a` that sends one byte to each client.
        let address = network.address("a").expect("known");
        let serve = format!(
            "import socket\ns=socket.create_server(('{address}',4000))\nprint('ready now',flush=True)\n\
             while True:\n c,_=s.accept(); c.send(b'x'); c.close()"
        );
        let mut words = network.on("a").expect("known");
        words.extend(["python3".into(), "-c".into(), serve]);
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut server = crate::process::Process::new("server", words, &folder.path().join("log"), &janitor);
        server.start().expect("starts");
        server.wait_ready(LIMIT).expect("listens");

        let ask = format!("import socket; socket.create_connection(('{address}',4000),1).recv(1)");
        let asked = || {
            let mut words = network.on("b").expect("known");
            words.extend(["python3".into(), "-c".into(), ask.clone()]);
            crate::command::must(Command::new(&words[0]).args(&words[1..]), LIMIT)
        };
        asked().expect("b reaches a");
        network.plug("a", false).expect("unplugged");
        asked().expect_err("b cannot reach a");
        network.plug("a", true).expect("plugged in");
        crate::until("b to reach a again", LIMIT, asked).expect("b reaches a again");

        let prefix = network.prefix.clone();
        drop((server, network));
        drop(janitor);
        let left = shell("ip netns list", LIMIT).expect("listed");
        assert!(!left.contains(&prefix), "left behind: {left}");
    }
}
