//! Finds the repository that a command or a scheduled run means, and decides whether it may start one.
//!
//! Every backup opens its repository here. [`holdfast_wire::repositories`] says what the cluster remembers for that.
//!
//! Invariants:
//! * Where the cluster has used a repository, only `--new-repository` starts another, or accepts an unknown one.
//! * A new repository has a key if the cluster is encrypted, or its target or its place had one. Only `--plain` waives that.
//! * The cluster remembers a repository before the first backup goes into it.

use crate::common::{LEADER_TIMEOUT, ask_status_v2};
use crate::targets::{self, Defined, on_own_thread};
use anyhow::{Context, Result, ensure};
use holdfast_args::RepositoryArguments;
use holdfast_backup::{Error, Options, Repository, directory_of, holds_repository, place_as_written, place_names};
use holdfast_client::{Cluster, Schedules};
use holdfast_setup::directories::{members, recorded};
use holdfast_wire::admin::ServerPlace;
use holdfast_wire::repositories::{PlaceId, PlaceMemory, RepositoryUse, Secrecy, Terms};
use holdfast_wire::scheduler::Target;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// Follows the words of [`Error::NeedsKey`].
pub const WHY_KEY: &str = "although the cluster is, or earlier backups were";
/// The variable that stands in for `--key-file`.
pub(crate) const KEY_FILE_VARIABLE: &str = "HOLDFAST_BACKUP_KEY_FILE";
/// How long a command that has found a repository in a directory waits to hear of a target with the same name.
const NAMESAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before the servers are asked about their disks again.
const REPORT_POLL: Duration = Duration::from_millis(200);

/// Why a repository is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It may be started.
    Backup,
    /// It must exist, and its configuration is repaired.
    Verification,
    /// It must exist, and may be read-only.
    Following,
}

/// The place of a repository, and how to open it.
pub struct Destination {
    /// Its URL and options, as a command would give them.
    pub settings: Target,
    /// The same with the key and the credentials.
    pub options: Options,
    /// The target that has led here.
    target: Option<(String, Defined)>,
}

/// Whether a word may be a target's name. A URL, an absolute path and one that begins with `./` or `../` are never one.
pub fn may_name_target(word: &str) -> bool {
    let is_path = matches!(word.split('/').next(), Some("" | "." | ".."));
    !is_path && !word.contains(":/")
}

impl Destination {
    /// The URL in these arguments, with this process's environment.
    pub fn of_url(given: &RepositoryArguments) -> Result<Self> {
        let RepositoryArguments { url, endpoint, region, instance_credentials, key_file } = given.clone();
        let mut options = Options { endpoint, region, instance_credentials, ..Options::from_environment()? };
        if let Some(file) = &key_file {
            options.read_key(file)?;
        }
        let key_file = key_file.map(|path| path.display().to_string());
        let (endpoint, region) = (given.endpoint.clone(), given.region.clone());
        Ok(Self { settings: Target { url, key_file, endpoint, region, instance_credentials }, options, target: None })
    }

    /// A target, with this process's environment.
    pub async fn of_target(name: &str, defined: Defined) -> Result<Self> {
        let options = defined.options().await?;
        Ok(Self { settings: defined.target.clone(), options, target: Some((name.into(), defined)) })
    }

    /// The target or the URL that a command names. Only a `cluster` knows targets.
    pub async fn find(cluster: Option<&Cluster>, given: &RepositoryArguments) -> Result<Self> {
        let word = &given.url;
        let path = Path::new(word);
        if let Some(cluster) = cluster.filter(|_| may_name_target(word))
            && let Some(defined) = look_up(cluster, word).await?
        {
            let directory = directory_of(&defined.target.url)?;
            ensure!(
                !holds_repository(path)
                    || directory.and_then(|own| own.canonicalize().ok()) == path.canonicalize().ok(),
                "{word:?} is both a backup target and a repository in this directory. Write ./{word} for that \
                 repository, or run the command in another directory for the target"
            );
            return Self::of_target_with(word, defined, given);
        }
        directory_of(word)?;
        let targets =
            if cluster.is_some() { "see `holdfast admin schedule target list`" } else { "a target needs --cluster" };
        ensure!(
            word.contains('/') || path.exists(),
            "there is no backup target or directory {word:?}; {targets}. For a new directory, write ./{word}"
        );
        Self::of_url(given)
    }

    /// Options on the command line replace the target's. A key in the environment stands in for a file that this host lacks.
    fn of_target_with(name: &str, defined: Defined, given: &RepositoryArguments) -> Result<Self> {
        let Target { url, key_file, endpoint, region, instance_credentials } = defined.target.clone();
        let variable = std::env::var_os(KEY_FILE_VARIABLE);
        let typed = given.key_file.clone().filter(|file| Some(file.as_os_str()) != variable.as_deref());
        let has_other_key = given.key_file.is_some() || Options::from_environment()?.key.is_some();
        let own = key_file.filter(|file| !has_other_key || Path::new(file).exists());
        let mut found = Self::of_url(&RepositoryArguments {
            url,
            endpoint: given.endpoint.clone().or(endpoint),
            region: given.region.clone().or(region),
            instance_credentials: given.instance_credentials || instance_credentials,
            key_file: typed.or(own.map(Into::into)).or(given.key_file.clone()),
        })?;
        found.options.expected.extend(defined.repository.clone());
        found.target = Some((name.into(), defined));
        Ok(found)
    }

    /// Opens the repository. It never starts one.
    pub async fn open(&self) -> Result<Repository> {
        self.open_with(self.options.clone()).await
    }

    /// The same, and lets the cluster remember a place that is new to it.
    pub async fn open_to_restore(&self, cluster: &Cluster) -> Result<Repository> {
        let repository = self.open().await?;
        let schedules = Schedules::of(cluster, LEADER_TIMEOUT);
        let places = self.places().await?;
        if schedules.place(&places).await?.is_some_and(|memory| memory.repositories.is_empty()) {
            schedules.use_repository(use_of(&repository, places)).await?;
        }
        Ok(repository)
    }

    /// Opens the repository that the cluster remembers here, or starts one on the terms that are `given` or the target's.
    /// On success the cluster remembers it durably, unless its feature level is below 6.
    pub async fn open_for(&self, cluster: &Cluster, purpose: Purpose, given: &Terms) -> Result<Repository> {
        let schedules = Schedules::of(cluster, LEADER_TIMEOUT);
        let places = self.places().await?;
        let remembered = schedules.place(&places).await?;
        let terms = self.terms(given);
        let mut options = Options { create: purpose != Purpose::Following, ..self.options.clone() };
        options.must_exist |= purpose != Purpose::Backup;
        let mut secrecy = terms.secrecy;
        if given.allows_new {
            options.expected.clear();
        }
        if options.expected.is_empty() {
            let known = with_targets(cluster, remembered.clone().unwrap_or_default(), &places, &options).await?;
            if !terms.allows_new {
                options.expected = known.repositories;
            }
            if secrecy == Secrecy::Inherited && known.was_encrypted {
                secrecy = Secrecy::Key;
            }
        }
        // The servers are asked about their disks only if the answer matters.
        let repository = match self.open_with(Options { needs_key: secrecy != Secrecy::Plain, ..options.clone() }).await
        {
            Err(error) if secrecy == Secrecy::Inherited && matches!(error.downcast_ref(), Some(Error::NeedsKey(_))) => {
                self.open_with(Options { needs_key: is_encrypted(cluster).await?, ..options }).await?
            }
            opened => opened?,
        };
        let id = repository.id();
        let own = self.target.as_ref().and_then(|(_, defined)| defined.repository.as_ref());
        if let Some((name, defined)) = self.target.as_ref().filter(|_| own.is_some_and(|own| *own != id)) {
            assert!(given.allows_new, "only --new-repository opens another repository than the target's");
            schedules.set_repository(name, defined.target.clone(), None).await?;
        }
        // A follower looks every few seconds, which is too often for the log.
        let is_repeated =
            |memory: &PlaceMemory| purpose == Purpose::Following && own.is_some() && memory.repositories.contains(&id);
        if remembered.is_some_and(|memory| !is_repeated(&memory)) {
            let target = self.target.clone().map(|(name, defined)| (name, defined.target));
            schedules.use_repository(RepositoryUse { target, ..use_of(&repository, places) }).await?;
        }
        Ok(repository)
    }

    /// Those of the target, with the consents that a command adds.
    fn terms(&self, given: &Terms) -> Terms {
        let Some((_, defined)) = &self.target else { return given.clone() };
        // Below feature level 6, a target that remembers no repository may just have been told to forget it.
        let mut terms = defined.terms.clone().unwrap_or(Terms { allows_new: true, ..Terms::default() });
        terms.allows_new |= given.allows_new;
        if given.secrecy != Secrecy::Inherited {
            terms.secrecy = given.secrecy;
        }
        terms
    }

    async fn places(&self) -> Result<Vec<PlaceId>> {
        let (url, options) = (self.settings.url.clone(), self.options.clone());
        on_own_thread(move || Ok(place_names(&url, &options)?)).await
    }

    async fn open_with(&self, options: Options) -> Result<Repository> {
        let (runtime, url) = (Handle::current(), self.settings.url.clone());
        on_own_thread(move || Ok(runtime.block_on(Repository::open(&url, &options))?)).await
    }
}

/// The target of a name. A repository in a directory of that name stays readable when the cluster is lost.
async fn look_up(cluster: &Cluster, name: &str) -> Result<Option<Defined>> {
    cluster.until_looked_up().await;
    let mut all = if holds_repository(Path::new(name)) {
        tokio::time::timeout(NAMESAKE_TIMEOUT, targets::all(cluster))
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or_default()
    } else {
        targets::all(cluster)
            .await
            .context("cannot ask the cluster for its backup targets; give the repository's URL")?
    };
    Ok(all.remove(name))
}

fn use_of(repository: &Repository, places: Vec<PlaceId>) -> RepositoryUse {
    let (repository, is_encrypted) = (repository.id(), repository.is_encrypted());
    RepositoryUse { places, repository, is_encrypted, target: None, extensions: Default::default() }
}

/// Adds what the targets at a place know. One may have a key and no repository yet, or a repository from before level 6.
async fn with_targets(
    cluster: &Cluster,
    mut memory: PlaceMemory,
    places: &[PlaceId],
    options: &Options,
) -> Result<PlaceMemory> {
    for defined in targets::all(cluster).await?.into_values() {
        let options = Options { endpoint: defined.target.endpoint.clone(), ..options.clone() };
        if place_as_written(&defined.target.url, &options).is_ok_and(|place| places.contains(&place)) {
            memory.was_encrypted |= defined.has_key();
            memory.repositories.extend(defined.repository);
        }
    }
    Ok(memory)
}

/// Whether any server has a disk key or a declaration. Fails if that is unknown, because a guess could leak a backup.
pub(crate) async fn is_encrypted(cluster: &Cluster) -> Result<bool> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    loop {
        let status = ask_status_v2(cluster).await?.status;
        cluster.learn(&status.metadata.iter().map(|server| (server.id, server.address.clone())).collect());
        let voters = status.metadata.iter().filter(|server| server.place == ServerPlace::Voter).map(|server| server.id);
        let reports = recorded(cluster, voters).await;
        if !reports.is_empty() {
            let members = members(&status);
            return Ok(reports.values().any(|report| report.wants_encryption && members.contains_key(&report.server)));
        }
        ensure!(
            Instant::now() < deadline,
            "no metadata server says whether the cluster is encrypted; try again, or give a key or --plain"
        );
        tokio::time::sleep(REPORT_POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_or_an_explicit_path_never_names_a_target() {
        assert!(["offsite", ".hidden", "team/a", "site:b"].into_iter().all(may_name_target));
        assert!(!["", ".", "./offsite", "../a", "/a", "s3://b/c", "file:/a"].into_iter().any(may_name_target));
    }
}
