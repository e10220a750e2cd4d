//! Opens a cluster's backup targets from this host, which may lack their directories, their keys or their credentials.
//!
//! Invariant: a directory or a key file that hangs blocks no thread of the caller's runtime.

use crate::common::LEADER_TIMEOUT;
use anyhow::{Context, Result};
use holdfast_backup::{Listing, Options, Repository};
use holdfast_client::{Cluster, Schedules};
use holdfast_wire::repositories::{Secrecy, TargetState, Terms};
use holdfast_wire::scheduler::Target;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tokio::runtime::Builder;

/// How long a command that does not need the repository waits for its list of backups.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// A target, and what the cluster remembers of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Defined {
    /// Its settings.
    pub target: Target,
    /// The id of its repository. On another host than the metadata servers, the same path may be another directory.
    pub repository: Option<String>,
    /// The terms of its next repository. `None` below feature level 6.
    pub terms: Option<Terms>,
}

/// All targets, by name.
pub async fn all(cluster: &Cluster) -> Result<BTreeMap<String, Defined>> {
    let schedules = Schedules::of(cluster, LEADER_TIMEOUT);
    if let Some(states) = schedules.target_states().await? {
        let define = |TargetState { target, repository, terms }| Defined { target, repository, terms: Some(terms) };
        return Ok(states.into_iter().map(|(name, state)| (name, define(state))).collect());
    }
    let targets = schedules.targets().await?;
    if targets.is_empty() {
        return Ok(BTreeMap::new());
    }
    let mut repositories = schedules.repositories().await?;
    let define = |(name, target): (String, Target)| {
        let repository = repositories.remove(&name);
        (name, Defined { target, repository, terms: None })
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

    /// Whether it has a key: in a file, or in the metadata servers' environment.
    pub(crate) fn has_key(&self) -> bool {
        self.target.key_file.is_some() || self.terms.as_ref().is_some_and(|terms| terms.secrecy == Secrecy::Key)
    }

    /// Lists its backups. It uses a runtime of its own, because a runtime does not end while a directory hangs.
    pub async fn list(self) -> Result<Listing> {
        let list = async move { anyhow::Ok(self.connect().await?.list().await?) };
        on_own_thread(move || Builder::new_current_thread().enable_all().build()?.block_on(list)).await
    }

    /// The same for a command that can do without the list.
    pub(crate) async fn list_briefly(mut self) -> Result<Listing> {
        // The instance's role is meant for the metadata servers.
        self.target.instance_credentials = false;
        tokio::time::timeout(LIST_TIMEOUT, self.list()).await.context("it does not answer")?
    }

    async fn connect(&self) -> Result<Repository> {
        Ok(Repository::open(&self.target.url, &self.read_options()?).await?)
    }

    fn read_options(&self) -> Result<Options> {
        let Target { key_file, endpoint, region, instance_credentials, url: _ } = self.target.clone();
        let expected = self.repository.iter().cloned().collect();
        let mut options = Options { endpoint, region, instance_credentials, expected, ..Options::from_environment()? };
        if let Some(path) = key_file {
            options.read_key(Path::new(&path))?;
        }
        Ok(options)
    }
}

pub(crate) async fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let (sender, outcome) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().name("target".into()).spawn(move || drop(sender.send(work())))?;
    outcome.await.context("the thread that read the target has panicked")?
}
