//! The HTTP endpoints `/healthz`, `/readyz` and `/metrics`, and the server that they share with the console.
//!
//! * `/healthz` reports liveness (restart the process if it fails) and `/readyz` readiness (send it no requests if it
//!   fails). Both answer 200, or 503 with the reason.
//! * The endpoints are read-only and expose no secrets. They are not encrypted, so they listen on loopback by default.
//! * A slow or idle client holds one of a few connections, for a bounded time.
//!
//! `axum::serve` limits neither the number nor the age of connections. A listener that adds both is longer than this.

use crate::metrics::{Registry, text};
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

/// The default listen address: a free port on loopback.
pub const ADDRESS_DEFAULT: &str = "127.0.0.1:0";
/// The address value that disables the endpoints.
pub const OFF: &str = "off";
/// Maximum concurrent connections; further clients wait. Chosen by eye.
const CONNECTIONS_MAX: usize = 16;
/// A connection is closed after this time, even if it is active.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The OpenMetrics content type. Scrapers need it to accept units and `# EOF`.
const EXPOSITION: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The liveness and readiness checks of a process.
pub trait Health: Send + Sync + 'static {
    /// Checks that the process works.
    ///
    /// # Errors
    /// The reason why the process should be restarted.
    fn alive(&self) -> Result<(), String>;

    /// Checks that the process can serve requests now.
    ///
    /// # Errors
    /// What the process is waiting for.
    fn ready(&self) -> Result<(), String>;
}

/// A response with its whole body in memory.
pub type Reply = Response<Full<Bytes>>;

/// A running HTTP server. Dropping it stops the listener.
#[derive(Debug)]
pub struct Endpoint {
    address: SocketAddr,
    task: JoinHandle<()>,
}

impl Endpoint {
    /// Answers each request to `listener` with `answer`, which gets the request without its body.
    ///
    /// # Errors
    /// If the listener has no address.
    pub fn start<A, F>(listener: TcpListener, answer: A) -> io::Result<Self>
    where
        A: Fn(Parts) -> F + Clone + Send + 'static,
        F: Future<Output = Reply> + Send + 'static,
    {
        Ok(Self { address: listener.local_addr()?, task: tokio::spawn(accept(listener, answer)) })
    }

    /// Returns the bound address, with the actual port.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops the listener, and returns when its port is free.
    pub async fn close(mut self) {
        self.task.abort();
        let _cancelled = (&mut self.task).await;
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The telemetry address could not be bound.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen for telemetry on {address}: {source}; choose another `telemetry-address`, or \"off\"")]
pub struct ListenError {
    address: String,
    source: std::io::Error,
}

struct Served {
    registry: Registry,
    health: Arc<dyn Health>,
}

/// Serves the endpoints on `HOST:PORT`; port 0 picks a free port. Returns `None` if `address` is `"off"`.
///
/// # Errors
/// [`ListenError`]
pub async fn serve(
    address: &str,
    mut registry: Registry,
    health: Arc<dyn Health>,
) -> Result<Option<Endpoint>, ListenError> {
    if address == OFF {
        return Ok(None);
    }
    let failed = |source| ListenError { address: address.into(), source };
    let listener = bind(address).await.map_err(failed)?;
    crate::build::register(&mut registry);
    let served = Arc::new(Served { registry, health });
    let answer = move |request: Parts| std::future::ready(served.answer(&request.method, request.uri.path()));
    let endpoint = Endpoint::start(listener, answer).map_err(failed)?;
    if !endpoint.address.ip().is_loopback() {
        tracing::info!(address = %endpoint.address, "telemetry is readable in the clear from other hosts");
    }
    Ok(Some(endpoint))
}

/// Binds `address`, falling back to IPv4 on hosts without IPv6.
async fn bind(address: &str) -> io::Result<TcpListener> {
    let error = match TcpListener::bind(address).await {
        Ok(listener) => return Ok(listener),
        Err(error) => error,
    };
    match without_ipv6(address, &error) {
        Some(address) => TcpListener::bind(address).await,
        None => Err(error),
    }
}

/// Returns the IPv4 wildcard address if binding `[::]` failed because the kernel has no IPv6 (`ipv6.disable=1`).
fn without_ipv6(address: &str, error: &io::Error) -> Option<SocketAddr> {
    let port = address.strip_prefix("[::]:")?.parse().ok()?;
    // These errors concern the port, not IPv6, so they must reach the user.
    let is_port_error = matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::PermissionDenied);
    (!is_port_error).then(|| (Ipv4Addr::UNSPECIFIED, port).into())
}

async fn accept<A, F>(listener: TcpListener, answer: A)
where
    A: Fn(Parts) -> F + Clone + Send + 'static,
    F: Future<Output = Reply> + Send + 'static,
{
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        // The semaphore is never closed.
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, _)) => {
                let answer = answer.clone();
                tokio::spawn(async move {
                    let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection(stream, answer)).await;
                    drop(permit);
                });
            }
            Err(error) => {
                // Probably out of file descriptors. Back off instead of spinning.
                tracing::debug!(%error, "HTTP connection not accepted");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn connection<F: Future<Output = Reply>>(stream: TcpStream, answer: impl Fn(Parts) -> F) {
    let answer = service_fn(move |request: Request<Incoming>| {
        let reply = answer(request.into_parts().0);
        async move { Ok::<_, Infallible>(reply.await) }
    });
    let server = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), answer);
    if let Err(error) = server.await {
        tracing::debug!(%error, "HTTP connection ended");
    }
}

impl Served {
    fn answer(&self, method: &Method, path: &str) -> Reply {
        if method != Method::GET && method != Method::HEAD {
            return plain(StatusCode::METHOD_NOT_ALLOWED, "GET only\n".into());
        }
        let state = |state: Result<(), String>| match state {
            Ok(()) => plain(StatusCode::OK, "ok\n".into()),
            Err(reason) => plain(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        };
        match path {
            "/healthz" => state(self.health.alive()),
            "/readyz" => state(self.health.alive().and_then(|()| self.health.ready())),
            "/metrics" => {
                let mut response = plain(StatusCode::OK, text(&self.registry));
                response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(EXPOSITION));
                response
            }
            _ => plain(StatusCode::NOT_FOUND, "not found; try /healthz, /readyz or /metrics\n".into()),
        }
    }
}

/// A reply in plain text.
pub fn plain(status: StatusCode, text: String) -> Reply {
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Counter;
    use std::sync::atomic::{AtomicBool, Ordering};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    struct Switch(AtomicBool, AtomicBool);

    impl Health for Switch {
        fn alive(&self) -> Result<(), String> {
            if self.0.load(Ordering::Relaxed) { Ok(()) } else { Err("the loop ended".into()) }
        }

        fn ready(&self) -> Result<(), String> {
            if self.1.load(Ordering::Relaxed) { Ok(()) } else { Err("no leader".into()) }
        }
    }

    async fn ask(address: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(address).await.expect("connected");
        stream.write_all(request.as_bytes()).await.expect("sent");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.expect("answered");
        answer
    }

    async fn get(address: SocketAddr, path: &str) -> String {
        ask(address, &format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")).await
    }

    #[tokio::test]
    async fn endpoints_report_health_and_metrics() {
        let mut registry = Registry::default();
        let counter = Counter::<u64>::default();
        registry.register("holdfast_test_things", "Things that were counted", counter.clone());
        counter.inc_by(7);
        let health = Arc::new(Switch(AtomicBool::new(true), AtomicBool::new(false)));
        let endpoint = serve(ADDRESS_DEFAULT, registry, health.clone()).await.expect("listens").expect("not off");
        let at = endpoint.address();
        assert!(at.ip().is_loopback() && at.port() != 0, "{at}");
        assert!(get(at, "/healthz").await.starts_with("HTTP/1.1 200"));
        let waiting = get(at, "/readyz").await;
        assert!(waiting.starts_with("HTTP/1.1 503") && waiting.ends_with("no leader\n"), "{waiting}");
        health.1.store(true, Ordering::Relaxed);
        assert!(get(at, "/readyz").await.starts_with("HTTP/1.1 200"));
        let metrics = get(at, "/metrics").await;
        assert!(metrics.contains("holdfast_test_things_total 7\n") && metrics.ends_with("# EOF\n"), "{metrics}");
        assert!(get(at, "/other").await.starts_with("HTTP/1.1 404"));
        assert!(
            ask(at, "POST /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await.starts_with("HTTP/1.1 405")
        );
        health.0.store(false, Ordering::Relaxed);
        assert!(get(at, "/healthz").await.starts_with("HTTP/1.1 503"));
        // A malformed request must not affect the next one.
        let _ = ask(at, "\u{0}\u{1}\u{2}garbage\r\n\r\n").await;
        assert!(get(at, "/metrics").await.starts_with("HTTP/1.1 200"));
        drop(endpoint);
    }

    #[test]
    fn wildcard_falls_back_to_ipv4() {
        let none = io::Error::from_raw_os_error(97); // EAFNOSUPPORT
        assert_eq!(without_ipv6("[::]:4100", &none), Some(([0, 0, 0, 0], 4100).into()));
        assert_eq!(without_ipv6("[::1]:4100", &none), None, "that is one address, and it is not there");
        assert_eq!(without_ipv6("[::]:4100", &io::ErrorKind::AddrInUse.into()), None);
    }

    #[tokio::test]
    async fn bind_error_names_the_address_and_off_disables() {
        let health = || Arc::new(Switch(AtomicBool::new(true), AtomicBool::new(true)));
        let first = serve(ADDRESS_DEFAULT, Registry::default(), health()).await.expect("listens").expect("not off");
        let taken = first.address().to_string();
        let error = serve(&taken, Registry::default(), health()).await.expect_err("taken").to_string();
        assert!(error.contains(&taken) && error.contains("telemetry-address"), "{error}");
        assert!(serve(OFF, Registry::default(), health()).await.expect("no error").is_none());
    }
}
