//! Finds out that a QUIC server has exited. Its kernel closes no connection, but reports its port as closed (ICMP,
//! RFC 1122 section 4.1.3.1).
//!
//! Only a connected socket receives that error, and quinn's is not connected. A live server drops the one-byte probe,
//! which is not a QUIC packet.

use crate::shared::Shared;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// The pause after the first probe, unless the server is known to be slow.
const PAUSE_FIRST: Duration = Duration::from_millis(15);
/// Each pause is half as long again as the one before, up to this. At a steady rate, the probes of hundreds of waiting
/// mounts would keep a slow server overloaded.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a server may leave a call unanswered before its port is probed.
const PATIENCE: Duration = Duration::from_millis(40);

/// Probes a port while `is_wanted` holds. Returns the refusal if the host reports that the port is closed, and fails if
/// the host is unreachable.
pub(crate) async fn closed(
    address: SocketAddr,
    round_trip: Duration,
    is_wanted: impl Fn() -> bool,
) -> io::Result<Option<io::Error>> {
    let any: IpAddr = if address.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(address).await?;
    // Probe repeatedly: an exiting server keeps its port open briefly after it stops answering.
    let mut pause = PAUSE_FIRST.max(2 * round_trip);
    while is_wanted() {
        match socket.send(&[0]).await {
            // The answer to the previous probe has come just now.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return Ok(Some(error)),
            sent => sent?,
        };
        if tokio::time::timeout(pause, socket.ready(Interest::ERROR)).await.is_ok() {
            let refused = socket.take_error()?.filter(|error| error.kind() == io::ErrorKind::ConnectionRefused);
            return refused.map(Some).ok_or_else(|| io::ErrorKind::HostUnreachable.into());
        }
        pause = (pause + pause / 2).min(PAUSE_MAX);
    }
    Ok(None)
}

/// Returns the reason to close a connection, once its server has exited. Probes only while a prompt call is overdue.
pub(crate) async fn watch(shared: &Shared, connection: &quinn::Connection) -> Arc<str> {
    let server = connection.remote_address();
    let server = SocketAddr::new(server.ip().to_canonical(), server.port());
    loop {
        shared.until_prompt_call().await;
        tokio::time::sleep(PATIENCE).await;
        while shared.has_prompt_call() {
            let began = Instant::now();
            let is_overdue = || shared.has_prompt_call() && shared.silent_for() >= PATIENCE.max(began.elapsed());
            // Only the idle timeout ends a connection whose route may come back.
            if is_overdue()
                && let Ok(Some(_)) = closed(server, connection.rtt(), is_overdue).await
            {
                return "the server's port is closed".into();
            }
            tokio::time::sleep(PATIENCE).await;
        }
    }
}
