//! Chooses ports for servers on this machine.
//!
//! It avoids the ephemeral range (`ip_local_port_range`, ip(7)). A server restarts on the same port for years, and an
//! outgoing connection of any program could occupy that port at the time.

use crate::random;
use std::io::{Error, ErrorKind, Result};
use std::net::{TcpListener, UdpSocket};

/// Lower ports belong to well-known services.
const FIRST: u16 = 10_000;
/// The kernel's default start of the ephemeral range.
const EPHEMERAL_START: u16 = 32_768;
/// Attempts to find a free port. An arbitrary bound that only a broken machine reaches.
const ATTEMPTS: u32 = 1000;

/// The start of this machine's ephemeral range.
fn ephemeral_start() -> u16 {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    range.split_whitespace().next().and_then(|first| first.parse().ok()).unwrap_or(EPHEMERAL_START)
}

fn free<S>(bind: impl Fn(u16) -> Result<S>) -> Result<(S, u16)> {
    let ephemeral_start = ephemeral_start();
    // If the ephemeral range starts this low, it cannot be avoided.
    let end = if ephemeral_start > FIRST { ephemeral_start } else { EPHEMERAL_START };
    for _ in 0..ATTEMPTS {
        let port = FIRST + (random::next_u128()? % u128::from(end - FIRST)) as u16;
        match bind(port) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            bound => return bound.map(|socket| (socket, port)),
        }
    }
    Err(Error::new(ErrorKind::AddrInUse, format!("no free port between {FIRST} and {end}")))
}

/// Binds a free TCP port, which stays reserved while the socket is open.
pub fn free_tcp() -> Result<(TcpListener, u16)> {
    free(|port| TcpListener::bind(("0.0.0.0", port)))
}

/// Binds a free UDP port, which stays reserved while the socket is open.
pub fn free_udp() -> Result<(UdpSocket, u16)> {
    free(|port| UdpSocket::bind(("0.0.0.0", port)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn ports_are_distinct_and_below_the_ephemeral_range() {
        let held: Vec<(TcpListener, u16)> = (0..50).map(|_| free_tcp().expect("free")).collect();
        let ports: BTreeSet<u16> = held.iter().map(|(_, port)| *port).collect();
        assert_eq!(ports.len(), held.len());
        assert!(ports.iter().all(|port| (FIRST..ephemeral_start().max(FIRST + 1)).contains(port)), "{ports:?}");
    }
}
