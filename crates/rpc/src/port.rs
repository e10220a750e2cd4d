//! Finds out that a QUIC server has exited. Its kernel closes no connection, but reports its port as closed (ICMP,
//! RFC 1122 section 4.1.3.1).
//!
//! Only a connected socket receives that error, and quinn's is not connected. A live server drops the one-byte probe,
//! which is not a QUIC packet.

use crate::shared::Shared;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// The pause after the first probe. It doubles.
const PAUSE_FIRST: Duration = Duration::from_millis(10);
/// How long a server may leave a call unanswered before its port is probed, and how long each series of probes lasts.
const PATIENCE: Duration = Duration::from_millis(40);

/// Returns when the host reports that the port is closed, or that it is unreachable. Otherwise never returns.
pub(crate) async fn closed(address: SocketAddr) -> io::Result<io::Error> {
    let any: IpAddr = if address.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(address).await?;
    // Probe repeatedly: an exiting server keeps its port open briefly after it stops answering.
    let mut pause = PAUSE_FIRST;
    loop {
        match socket.send(&[0]).await {
            // The answer to the previous probe has come just now.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return Ok(error),
            sent => sent?,
        };
        if tokio::time::timeout(pause, socket.ready(Interest::ERROR)).await.is_ok() {
            let refused = socket.take_error()?.filter(|error| error.kind() == io::ErrorKind::ConnectionRefused);
            return refused.ok_or_else(|| io::ErrorKind::HostUnreachable.into());
        }
        pause *= 2;
    }
}

/// Returns the reason to close a connection, once its server has exited. Probes only while a prompt call is overdue.
pub(crate) async fn watch(shared: &Shared, server: SocketAddr) -> Arc<str> {
    let server = SocketAddr::new(server.ip().to_canonical(), server.port());
    loop {
        shared.until_prompt_call().await;
        tokio::time::sleep(PATIENCE).await;
        while shared.has_prompt_call() {
            if shared.silent_for() < PATIENCE {
                tokio::time::sleep(PATIENCE).await;
                continue;
            }
            match tokio::time::timeout(PATIENCE, closed(server)).await {
                Ok(Ok(_)) => return "the server's port is closed".into(),
                // Only the idle timeout ends a connection whose route may come back.
                Ok(Err(_)) => tokio::time::sleep(PATIENCE).await,
                Err(_) => {}
            }
        }
    }
}
