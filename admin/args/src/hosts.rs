//! The hosts that `--address` names, and the addresses that servers get on them.

use anyhow::{Context, Result};
use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::str::FromStr;

/// `HOST` or `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// A DNS name or an IP address, as it stands before a port: IPv6 has brackets.
    name: String,
    first_port: Option<u16>,
}

impl Host {
    /// The name or address, as it stands before a port.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The port of the host's first server, if one was given.
    pub fn first_port(&self) -> Option<u16> {
        self.first_port
    }
}

impl FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let is_ipv6 = |text: &str| text.split('%').next().is_some_and(|address| address.parse::<Ipv6Addr>().is_ok());
        if is_ipv6(text) {
            return Ok(Self { name: format!("[{text}]"), first_port: None });
        }
        let (name, port) = match text.rsplit_once(':') {
            Some((name, port)) if !text.ends_with(']') => (name, Some(port)),
            _ => (text, None),
        };
        let is_name = match name.strip_prefix('[').and_then(|name| name.strip_suffix(']')) {
            Some(address) => is_ipv6(address),
            None => !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)),
        };
        match port.map(str::parse::<u16>).transpose() {
            Ok(first_port) if is_name && first_port != Some(0) => Ok(Self { name: name.into(), first_port }),
            _ => {
                Err("use HOST or HOST:PORT with a port from 1 to 65535, such as 10.0.0.1:7000 or [fd00::1]:7000".into())
            }
        }
    }
}

/// Gives each server an address that no other has.
pub struct Addresses<'a> {
    hosts: &'a [Host],
    taken: BTreeSet<(&'a str, u16)>,
}

impl<'a> Addresses<'a> {
    /// Without hosts, all servers are on loopback.
    pub fn new(hosts: &'a [Host]) -> Self {
        Self { hosts, taken: BTreeSet::new() }
    }

    /// The address of the `number`th server of its kind. It has the port `free` unless its host names one.
    pub fn next(&mut self, number: u32, free: u16) -> Result<String> {
        if self.hosts.is_empty() {
            return Ok(format!("127.0.0.1:{free}"));
        }
        let Host { name, first_port } = &self.hosts[(number as usize - 1) % self.hosts.len()];
        let first = first_port.unwrap_or(free);
        let port = (first..=u16::MAX).find(|port| self.taken.insert((name.as_str(), *port)));
        let port = port.with_context(|| format!("--address {name}:{first}: its servers need a lower first port"))?;
        Ok(format!("{name}:{port}"))
    }
}

/// Whether one of `servers` servers may get this port because a host names it or one shortly before.
pub fn may_take(hosts: &[Host], servers: u32, port: u16) -> bool {
    hosts.iter().filter_map(|host| port.checked_sub(host.first_port?)).any(|after| u32::from(after) < servers)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The addresses of two metadata servers and two storage nodes.
    fn addresses(list: &str) -> Result<String> {
        let hosts: Vec<Host> = list.split(',').map(|host| host.parse().expect("a host")).collect();
        let mut addresses = Addresses::new(&hosts);
        let all = [(1, 11), (2, 12), (1, 13), (2, 14)].map(|(number, free)| addresses.next(number, free));
        Ok(all.into_iter().collect::<Result<Vec<_>>>()?.join(" "))
    }

    #[test]
    fn servers_count_up_from_the_port_of_their_host() {
        for (list, expected) in [
            ("a", "a:11 a:12 a:13 a:14"),
            ("a:7000", "a:7000 a:7001 a:7002 a:7003"),
            ("a:7000, b:7000", "a:7000 b:7000 a:7001 b:7001"),
            ("a:7000,a:7001", "a:7000 a:7001 a:7002 a:7003"),
            ("::1,[fd00::1]:7", "[::1]:11 [fd00::1]:7 [::1]:13 [fd00::1]:8"),
            ("[::1]", "[::1]:11 [::1]:12 [::1]:13 [::1]:14"),
        ] {
            assert_eq!(addresses(list).expect("enough ports"), expected);
        }
        assert!(addresses("a:65534").is_err());
        for wrong in ["", ":7000", "a:", "a:0", "a:70000", "a:1:2", "a b", "http://a", "[a]:1", "a;b"] {
            assert!(wrong.parse::<Host>().is_err(), "{wrong}");
        }
    }
}
