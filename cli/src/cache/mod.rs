//! `holdfast cache`: finds this host's disk caches through their mounts, and reports on them or empties them.

pub mod check;
mod link;
mod warm;

use crate::args::Cache;
use crate::top;
use anyhow::{Context, Result, ensure};
use holdfast_cache::{Contents, Status};
use holdfast_fuse_client::activity::Watcher;
use holdfast_mounts::Mounted;
use holdfast_types::{escape, readable};
use holdfast_volume::DISK_CACHE_VARIABLE;
use link::Link;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

/// How long a report waits for a cache's disk, which may hang or hold a million entries.
const DISK_TIMEOUT: Duration = Duration::from_secs(3);

/// Each cache's directory, with the mounts that use it.
type Caches = BTreeMap<PathBuf, Vec<(Mounted, Status)>>;

/// Runs a subcommand.
pub async fn run(command: Cache) -> Result<ExitCode> {
    match command {
        Cache::Warm { paths } => return warm::run(paths).await,
        Cache::Check { directory, point } => check::run(&directory, &point)?,
        Cache::Status { path, json } => status(&find(path.as_deref()).await?, json)?,
        Cache::Clear { path } => {
            for (directory, mounts) in &find(path.as_deref()).await? {
                let removed = contents(holdfast_cache::clear(directory), mounts)
                    .with_context(|| format!("cannot clear the disk cache in {}", escape::path(directory)))?;
                println!("{}: removed {}", escape::path(directory), summary(removed));
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The caches of all mounts, or the one that a path names.
async fn find(path: Option<&Path>) -> Result<Caches> {
    let wanted = match path.map(|path| (path, top::find(path))) {
        Some((_, Ok(mounted))) => Some(Link::connect(&mounted).await?.status.directory.into()),
        Some((path, Err(_))) => {
            let found = on_disk(path, Path::canonicalize).unwrap_or_else(|| std::path::absolute(path));
            Some(found.with_context(|| format!("cannot find {}", escape::path(path)))?)
        }
        None => std::env::var_os(DISK_CACHE_VARIABLE).filter(|directory| !directory.is_empty()).map(PathBuf::from),
    };
    let mut resolved = BTreeMap::new();
    let mut real = |directory: PathBuf| {
        let resolve = |path: &PathBuf| on_disk(path, Path::canonicalize).and_then(Result::ok).unwrap_or(path.clone());
        resolved.entry(directory).or_insert_with_key(resolve).clone()
    };
    let mut caches = Caches::new();
    let mut devices = BTreeSet::new();
    for mounted in holdfast_mounts::mounted().into_iter().filter(Mounted::is_holdfast) {
        // A mount that is dead, or in another network namespace, says nothing about the others.
        if devices.insert(mounted.device.clone())
            && let Ok(mut watcher) = Watcher::connect(&mounted).await
            && let Some(cache) = watcher.report(0).await.ok().and_then(|report| report.disk_cache)
        {
            caches.entry(real(cache.status.directory.clone().into())).or_default().push((mounted, cache.status));
        }
    }
    let Some(wanted) = wanted.map(real) else {
        ensure!(!caches.is_empty(), "no mount of this host has the option disk_cache. Name the cache's directory");
        return Ok(caches);
    };
    let mounts = caches.remove(&wanted).unwrap_or_default();
    Ok(Caches::from([(wanted, mounts)]))
}

fn status(caches: &Caches, as_json: bool) -> Result<()> {
    let mut listed = Vec::new();
    for (directory, mounts) in caches {
        let counted = on_disk(directory, holdfast_cache::measure).map(|counted| contents(counted, mounts)).transpose();
        let counted = counted.with_context(|| format!("cannot list the disk cache in {}", escape::path(directory)))?;
        let reported = mounts.iter().map(|(_, status)| status.used_bytes).max();
        let bytes = counted.map(|contents| contents.bytes).or(reported);
        if as_json {
            let mount = |(mounted, status): &(Mounted, Status)| {
                let Status { size_bytes, problem, total, .. } = status;
                json!({ "mount": mounted.point.to_string_lossy(), "size_bytes": size_bytes, "problem": problem, "total": total })
            };
            let mounts: Vec<_> = mounts.iter().map(mount).collect();
            let entries = counted.map(|contents| contents.entries);
            let directory = directory.to_string_lossy();
            listed.push(json!({ "directory": directory, "entries": entries, "used_bytes": bytes, "mounts": mounts }));
            continue;
        }
        let uncounted = || {
            let known = bytes.map(|bytes| format!("about {}; ", readable::bytes(bytes))).unwrap_or_default();
            format!("{known}its disk has not listed the entries within {} s", DISK_TIMEOUT.as_secs())
        };
        println!("{}: {}", escape::path(directory), counted.map_or_else(uncounted, summary));
        for (mounted, Status { size_bytes, problem, total, .. }) in mounts {
            let [limit, hit, missed] = [*size_bytes, total.hit_bytes, total.miss_bytes].map(readable::bytes);
            println!(
                "  {}: limit {limit}; read {hit} from the cache and {missed} from the cluster",
                escape::path(&mounted.point)
            );
            if let Some(problem) = problem {
                println!("    not working: {}", escape::line(problem));
            }
        }
    }
    if as_json {
        println!("{:#}", json!(listed));
    }
    Ok(())
}

/// Runs `look` on a thread of its own. `None` if it has not returned in time.
fn on_disk<T: Send + 'static>(path: &Path, look: fn(&Path) -> T) -> Option<T> {
    let (path, (sender, result)) = (path.to_owned(), mpsc::channel());
    std::thread::spawn(move || drop(sender.send(look(&path))));
    result.recv_timeout(DISK_TIMEOUT).ok()
}

/// A missing cache counts as empty if a mount uses it, because that makes it again.
fn contents(counted: std::io::Result<Contents>, mounts: &[(Mounted, Status)]) -> Result<Contents> {
    match counted {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            ensure!(!mounts.is_empty(), "it has none. Name the directory of a mount's option disk_cache");
            Ok(Contents::default())
        }
        counted => Ok(counted?),
    }
}

fn summary(Contents { entries, bytes }: Contents) -> String {
    format!("{} in {entries} {}", readable::bytes(bytes), if entries == 1 { "entry" } else { "entries" })
}
