//! Opens a cluster's backup targets from this host, which may lack their directories, their keys or their credentials.
//!
//! Invariant: a directory or a key file that hangs blocks no thread of the caller's runtime.

use crate::common::LEADER_TIMEOUT;
use crate::names;
use anyhow::{Context, Result};
use holdfast_backup::{Listing, Options, Repository};
use holdfast_client::{Cluster, Schedules};
use holdfast_wire::scheduler::Target;
use std::collections::BTreeMap;
use std::path::Path;
use tokio::runtime::{Builder, Handle};

/// A target, and what the cluster remembers of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Defined {
    /// Its settings.
    pub target: Target,
    /// The id of its repository. On another host than the metadata servers, the same path may be another directory.
    expected: Option<String>,
}

/// All targets, by name.
pub async fn all(cluster: &Cluster) -> Result<BTreeMap<String, Defined>> {
    let schedules = Schedules::of(cluster, LEADER_TIMEOUT);
    let targets = names::or_none(schedules.targets().await)?;
    if targets.is_empty() {
        return Ok(BTreeMap::new());
    }
    let mut repositories = schedules.repositories().await?.unwrap_or_default();
    let define = |(name, target): (String, Target)| {
        let expected = repositories.remove(&name);
        (name, Defined { target, expected })
    };
    Ok(targets.into_iter().map(define).collect())
}

/// The target of this name. The error does not repeat the name, which may be a URL with a password.
pub async fn named(cluster: &Cluster, name: &str) -> Result<Defined> {
    let found = all(cluster).await?.remove(name);
    found.context("the target is not defined; define it with `holdfast admin schedule target set NAME URL`")
}

impl Defined {
    /// How to open it in this process's environment.
    pub async fn options(&self) -> Result<Options> {
        let defined = self.clone();
        on_own_thread(move || defined.read_options()).await
    }

    /// Opens its repository. It never starts one.
    pub async fn open(self) -> Result<Repository> {
        let runtime = Handle::current();
        on_own_thread(move || runtime.block_on(self.connect())).await
    }

    /// Lists its backups. It uses a runtime of its own, because a runtime does not end while a directory hangs.
    pub async fn list(self) -> Result<Listing> {
        let list = async move { anyhow::Ok(self.connect().await?.list().await?) };
        on_own_thread(move || Builder::new_current_thread().enable_all().build()?.block_on(list)).await
    }

    async fn connect(&self) -> Result<Repository> {
        Ok(Repository::open(&self.target.url, &self.read_options()?).await?)
    }

    fn read_options(&self) -> Result<Options> {
        let Target { key_file, endpoint, region, instance_credentials, url: _ } = self.target.clone();
        let expected = self.expected.clone();
        let mut options = Options { endpoint, region, instance_credentials, expected, ..Options::from_environment()? };
        if let Some(path) = key_file {
            options.read_key(Path::new(&path))?;
        }
        Ok(options)
    }
}

async fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let (sender, outcome) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().name("target".into()).spawn(move || drop(sender.send(work())))?;
    outcome.await.context("the thread that read the target has panicked")?
}
