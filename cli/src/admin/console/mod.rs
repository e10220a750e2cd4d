//! The web console of `holdfast admin console` and `holdfast up`: a page, and the JSON that it polls.
//!
//! * It listens only on loopback, and sends the cluster only requests that change nothing.
//! * It uses the certificate that `holdfast admin` would use. The browser never sees that.
//! * The page has the same figures as the admin commands, because [`api`] calls their code.

mod api;
mod assets;
mod events;
mod feed;
mod guard;
mod placement;
mod traffic;

use super::output::{Output, write_line};
use crate::args::Loopback;
use anyhow::{Context, Result};
use api::Api;
use holdfast_client::{Cluster, ClusterFile};
use holdfast_telemetry::http::{Endpoint, Reply, plain};
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// Below the ports that `init` gives to servers.
const PORT_DEFAULT: u16 = 7410;

/// Runs `holdfast admin console` until Ctrl-C or SIGTERM. It starts even if the cluster is down.
pub(super) async fn run(
    file: ClusterFile,
    cluster: Cluster,
    address: Option<Loopback>,
    output: Output,
) -> Result<ExitCode> {
    let (_stop, mut stopped) = crate::signals::shutdown()?;
    let console = Console::start(bind(address, "--listen").await?, file, cluster)?;
    let url = console.url();
    write_line(&if output.json {
        serde_json::json!({ "url": url }).to_string()
    } else {
        format!("ready console={url}")
    })?;
    stopped.wait_for(|stop| *stop).await?;
    Ok(ExitCode::SUCCESS)
}

/// Binds the address that the user gave with `flag`. Without one it binds the default port or, if that is taken, a free
/// one.
pub async fn bind(address: Option<Loopback>, flag: &str) -> Result<TcpListener> {
    let wanted = address.map_or((Ipv4Addr::LOCALHOST, PORT_DEFAULT).into(), |Loopback(address)| address);
    let bound = match TcpListener::bind(wanted).await {
        Err(error) if address.is_none() && error.kind() == ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await
        }
        bound => bound,
    };
    bound.map_err(|error| {
        anyhow::anyhow!("cannot serve the console on {wanted}: {error}; choose another port with {flag}")
    })
}

/// A running console. Dropping it stops the listener and the sampling.
pub struct Console {
    endpoint: Endpoint,
    sampler: JoinHandle<()>,
}

impl Console {
    /// Serves the console of a cluster.
    pub fn start(listener: TcpListener, file: ClusterFile, cluster: Cluster) -> Result<Self> {
        let history = traffic::History::default();
        let api = Arc::new(Api::new(file, cluster.clone(), history.clone()));
        let endpoint = Endpoint::start(listener, move |request| {
            let api = Arc::clone(&api);
            async move { guard::restrict(answer(&api, request).await) }
        });
        Ok(Self {
            endpoint: endpoint.context("cannot serve the console")?,
            sampler: tokio::spawn(history.record(cluster)),
        })
    }

    /// The address of the page.
    pub fn url(&self) -> String {
        format!("http://{}/", self.endpoint.address())
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        self.sampler.abort();
    }
}

async fn answer(api: &Api, request: Parts) -> Reply {
    if let Some(refusal) = guard::refusal(&request) {
        return refusal;
    }
    let path = request.uri.path();
    let query = request.uri.query().unwrap_or_default();
    let found = match path.strip_prefix("/api/") {
        Some(name) => api.answer(name, query).await.map(|json| ("application/json", json)),
        None => assets::find(path).map(|(kind, content)| (kind, content.to_owned())),
    };
    let Some((kind, content)) = found else {
        return plain(StatusCode::NOT_FOUND, "not found; the console is at /\n".into());
    };
    let mut reply = plain(StatusCode::OK, content);
    reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    reply
}
