//! The arguments of the web console. It is always on loopback, because it does not encrypt its traffic.

use clap::Args;
use std::net::{Ipv4Addr, SocketAddr};
use std::str::FromStr;

/// Whether the console may change the cluster.
#[derive(Clone, Copy, Debug, Args)]
pub struct ConsoleChanges {
    /// Let the web console create and resize volumes, take, clone and delete snapshots, make and restore backups, edit
    /// schedules, decide held backups and standbys, and drain nodes. Without this it is read-only.
    #[arg(long = "allow-changes")]
    pub are_allowed: bool,
}

/// A loopback address and a port. Port 0 picks a free one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loopback(pub SocketAddr);

impl FromStr for Loopback {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let port = text.strip_prefix("localhost:").or_else(|| text.strip_prefix(':')).unwrap_or(text);
        let address = port.parse().map(|port: u16| (Ipv4Addr::LOCALHOST, port).into()).or_else(|_| text.parse());
        match address {
            Ok(address) if SocketAddr::ip(&address).is_loopback() => Ok(Self(address)),
            Ok(_) => Err("the console is not encrypted, so it listens only on loopback. To reach it from another \
                          host, forward its port: ssh -L 7410:127.0.0.1:7410 HOST"),
            Err(_) => Err("expected a port up to 65535, or a loopback address and port such as 127.0.0.1:7410"),
        }
    }
}

/// The address of the console of `holdfast up`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsoleAddress {
    /// Serve no console.
    Off,
    /// Serve it at this address.
    At(Loopback),
}

impl FromStr for ConsoleAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == holdfast_telemetry::http::OFF { Ok(Self::Off) } else { text.parse().map(Self::At) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_are_accepted() {
        let parse = |text: &str| text.parse::<Loopback>().map(|Loopback(address)| address.to_string());
        for text in ["80", ":80", "localhost:80", "127.0.0.1:80"] {
            assert_eq!(parse(text), Ok("127.0.0.1:80".into()), "{text}");
        }
        assert_eq!(parse("[::1]:0"), Ok("[::1]:0".into()));
        for text in ["0.0.0.0:80", "[::]:80", "192.0.2.1:80"] {
            assert!(parse(text).is_err_and(|error| error.contains("ssh -L")), "{text}");
        }
        for text in ["", "65536", "localhost", "127.0.0.1", "host.invalid:80", "off"] {
            assert!(parse(text).is_err_and(|error| error.starts_with("expected a port")), "{text}");
        }
        assert_eq!("off".parse(), Ok(ConsoleAddress::Off));
    }
}
