//! Finds the address at which the other hosts reach this one. Nothing here sends a packet.

use anyhow::{Context, Result, anyhow, bail};
use holdfast_args::hosts::Host;
use procfs_core::FromRead;
use procfs_core::net::{RouteEntries, RouteEntry};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs, UdpSocket};

const REMEDY: &str = "give the one that the other hosts can reach with --address";

/// The address from which this host reaches `HOST:PORT`.
pub fn towards(peer: &str) -> Result<Host> {
    let source = |to: std::net::SocketAddr| {
        let socket = UdpSocket::bind(if to.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" })?;
        socket.connect(to)?;
        socket.local_addr()
    };
    let mut found = peer.to_socket_addrs().with_context(|| format!("cannot resolve {peer}, a voter"))?;
    let own = found.find_map(|to| source(to).ok());
    host(own.with_context(|| format!("this host has no route to {peer}, a voter; check its network"))?.ip())
}

/// Whether `HOST:PORT` is on this machine. A name that does not resolve now counts as such, so nothing is changed for it.
pub fn is_own(address: &str) -> bool {
    address.to_socket_addrs().ok().is_none_or(|mut found| {
        found.any(|mut at| {
            at.set_port(0);
            // With `ip_nonlocal_bind`, as on load balancers, any address can be bound. A foreign one then has no route.
            let routed = UdpSocket::bind(at).and_then(|socket| socket.connect(socket.local_addr()?));
            let is_foreign = |kind| matches!(kind, ErrorKind::AddrNotAvailable | ErrorKind::NetworkUnreachable);
            !routed.is_err_and(|error| is_foreign(error.kind()))
        })
    })
}

/// This host's only IPv4 address, or else the one in the network of its default gateway.
pub fn main() -> Result<Host> {
    let fib_trie = std::fs::read_to_string("/proc/net/fib_trie").unwrap_or_default();
    let routes = RouteEntries::from_file("/proc/net/route").map(|routes| routes.0).unwrap_or_default();
    host(choose(&fib_trie, &routes)?.into())
}

fn host(address: IpAddr) -> Result<Host> {
    address.to_string().parse().map_err(|reason: String| anyhow!(reason))
}

fn choose(fib_trie: &str, routes: &[RouteEntry]) -> Result<Ipv4Addr> {
    let pairs = fib_trie.lines().zip(fib_trie.lines().skip(1));
    let local = pairs.filter(|(_, kind)| kind.trim() == "/32 host LOCAL");
    let own: BTreeSet<Ipv4Addr> = local
        .filter_map(|(line, _)| line.split_whitespace().last()?.parse().ok())
        .filter(|address: &Ipv4Addr| !address.is_loopback() && !address.is_link_local())
        .collect();
    let outward = routes.iter().find(|route| route.mask.is_unspecified()).map(|route| &route.iface);
    let networks = || routes.iter().filter(|route| Some(&route.iface) == outward && !route.mask.is_unspecified());
    let is_outward = |address: &Ipv4Addr| networks().any(|route| address & route.mask == route.destination);
    let likely: Vec<Ipv4Addr> = own.iter().copied().filter(|address| own.len() == 1 || is_outward(address)).collect();
    match likely.as_slice() {
        [only] => Ok(*only),
        _ if own.is_empty() => bail!("this host has no IPv4 address; {REMEDY}"),
        _ => {
            let all: Vec<String> = own.iter().map(ToString::to_string).collect();
            bail!("this host has the addresses {}; {REMEDY}", all.join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_is_the_only_one_or_that_of_the_default_route() {
        let trie = |all: &[&str]| -> String {
            let local = |address| format!("  |-- {address}\n     /32 host LOCAL\n");
            all.iter().map(local).chain(["  |-- 10.0.0.255\n     /32 link BROADCAST\n".into()]).collect()
        };
        let line = |interface, to: [u8; 4], mask: [u8; 4]| {
            format!(
                "{interface}\t{:08X}\t0\t0\t0\t0\t0\t{:08X}\t0\t0\t0\n",
                u32::from_ne_bytes(to),
                u32::from_ne_bytes(mask)
            )
        };
        let table = |lines: &str| RouteEntries::from_read(format!("Iface\n{lines}").as_bytes()).expect("routes").0;
        let networks =
            line("docker0", [172, 17, 0, 0], [255, 255, 0, 0]) + &line("eth0", [10, 0, 0, 0], [255, 0, 0, 0]);
        let with_default = line("eth0", [0; 4], [0; 4]) + &networks;
        let both = trie(&["127.0.0.1", "172.17.0.1", "10.0.0.7"]);
        assert_eq!(choose(&trie(&["127.0.0.1", "10.0.0.7"]), &[]).expect("one"), Ipv4Addr::new(10, 0, 0, 7));
        assert_eq!(choose(&both, &table(&with_default)).expect("routed"), Ipv4Addr::new(10, 0, 0, 7));
        assert!(choose(&both, &table(&networks)).expect_err("unclear").to_string().contains("10.0.0.7, 172.17.0.1"));
        assert!(choose(&trie(&["127.0.0.1"]), &[]).expect_err("none").to_string().contains("--address"));
    }
}
