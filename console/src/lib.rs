//! The web console of `holdfast console` and `holdfast up`: a page, and the JSON that it polls.
//!
//! * It listens only on loopback, and answers only requests that have its `token`.
//! * It uses the certificate that `holdfast admin` would use. The browser never sees that.
//! * It changes the cluster only through `changes`, and only if it was started with `--allow-changes`.
//! * The page has the same figures and actions as the admin commands, because it calls their code.

mod action;
mod api;
mod assets;
mod backups;
mod changes;
mod events;
mod feed;
mod guard;
mod jobs;
mod placement;
mod protection;
mod rights;
mod shelf;
mod token;
mod traffic;

use anyhow::{Context, Result};
use api::Api;
use changes::Changes;
use holdfast_admin::output::{Output, write_line};
use holdfast_args::{ConsoleChanges, Loopback};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_telemetry::http::{Endpoint, Reply, plain};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use jobs::Jobs;
use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::sync::Arc;
use token::Token;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// Below the ports that `init` gives to servers.
const PORT_DEFAULT: u16 = 7410;
const JSON: &str = "application/json";

/// Runs `holdfast console` until Ctrl-C or SIGTERM. It starts even if the cluster is down.
pub async fn run(
    file: ClusterFile,
    cluster: Cluster,
    address: Option<Loopback>,
    changes: ConsoleChanges,
    output: Output,
) -> Result<ExitCode> {
    let (_stop, mut stopped) = holdfast_args::terminal::signals::shutdown()?;
    let console = Console::start(bind(address, "--listen").await?, file, cluster, changes)?;
    let url = console.url();
    write_line(&if output.json {
        serde_json::json!({ "url": url }).to_string()
    } else {
        format!("ready console={url}")
    })?;
    stopped.wait_for(|stop| *stop).await?;
    console.stop().await;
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
    site: Arc<Site>,
    jobs: Jobs,
}

/// What answers the requests.
struct Site {
    token: Token,
    api: Api,
    changes: Changes,
}

impl Console {
    /// Serves the console of a cluster, with a new token.
    pub fn start(listener: TcpListener, file: ClusterFile, cluster: Cluster, changes: ConsoleChanges) -> Result<Self> {
        let file = Arc::new(file);
        let history = traffic::History::default();
        let jobs = Jobs::default();
        let site = Arc::new(Site {
            token: Token::new().context("cannot make the console's token")?,
            api: Api::new(Arc::clone(&file), cluster.clone(), history.clone(), jobs.clone(), changes),
            changes: Changes::new(file, cluster.clone(), jobs.clone(), changes),
        });
        let served = Arc::clone(&site);
        let endpoint = Endpoint::start(listener, move |request| {
            let site = Arc::clone(&served);
            async move { guard::restrict(site.answer(request).await) }
        });
        Ok(Self {
            endpoint: endpoint.context("cannot serve the console")?,
            sampler: tokio::spawn(history.record(cluster)),
            site,
            jobs,
        })
    }

    /// The address of the page. It contains the token, so it must not be logged.
    pub fn url(&self) -> String {
        format!("http://{}{}", self.endpoint.address(), self.site.token.root())
    }

    /// Stops the listener, cancels the running backups and restores, and lets them clean up in the cluster.
    pub async fn stop(self) {
        let jobs = self.jobs.clone();
        drop(self);
        jobs.stop().await;
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        self.sampler.abort();
    }
}

impl Site {
    async fn answer(&self, request: Parts) -> Reply {
        let path = match guard::admit(&request, &self.token) {
            Ok(path) => path,
            Err(reply) => return *reply,
        };
        let query = request.uri.query().unwrap_or_default();
        let found = match path.strip_prefix("api/") {
            _ if request.method == Method::POST => {
                let kind = path.strip_prefix(guard::ACTIONS).unwrap_or_default();
                let (status, json) = self.changes.request(kind, query).await;
                return typed(status, JSON, json.to_string());
            }
            Some(name) => self.api.answer(name, query).await.map(|json| (JSON, json)),
            None => assets::find(path).map(|(kind, content)| (kind, content.to_owned())),
        };
        match found {
            Some((kind, content)) => typed(StatusCode::OK, kind, content),
            None => plain(StatusCode::NOT_FOUND, "not found; open the address that the console printed\n".into()),
        }
    }
}

fn typed(status: StatusCode, kind: &'static str, content: String) -> Reply {
    let mut reply = plain(status, content);
    reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    reply
}
