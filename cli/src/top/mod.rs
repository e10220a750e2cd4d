//! `holdfast top`: reports a mount's activity at intervals.
//!
//! Invariant: it sends no request to the mount that it watches, so it works while that mount waits for the cluster.

mod text;

use crate::args::Top;
use anyhow::{Context, Result, bail};
use holdfast_fuse_client::activity::{Report, WatchError, Watcher};
use holdfast_mounts::Mounted;
use std::io::{ErrorKind, IsTerminal, Write};
use std::path::{Component, Path};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// How long symbolic links in the path may take to resolve.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a mount may be without a listening worker: at its start, and when the worker is replaced.
const WORKER_TIMEOUT: Duration = Duration::from_secs(3);
/// Moves the cursor to the top left corner and clears the screen below it.
const CLEAR: &str = "\x1b[H\x1b[J";

/// Prints reports until the count is reached, the mount is unmounted, or the reader has left.
pub async fn run(top: Top) -> Result<ExitCode> {
    let mounted = find(&top.mount)?;
    let failed = || format!("cannot watch the mount on {}", mounted.point.display());
    let Some(mut watcher) = connect(&mounted).await.with_context(failed)? else { return Ok(unmounted(&mounted)) };
    let mut printed = 0;
    while top.count.is_none_or(|count| printed < count.get()) {
        tokio::time::sleep(top.interval).await;
        match watcher.report(top.files).await {
            Ok(report) => match print(&report, &mounted.point, top.json) {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => break,
                written => printed += written.map(|()| 1).context("cannot write the report")?,
            },
            Err(WatchError::Closed) => match connect(&mounted).await.with_context(failed)? {
                Some(next) => watcher = next,
                None => return Ok(unmounted(&mounted)),
            },
            Err(error) => return Err(error).with_context(failed),
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn unmounted(mounted: &Mounted) -> ExitCode {
    eprintln!("holdfast: {} was unmounted", holdfast_types::escape::path(&mounted.point));
    ExitCode::SUCCESS
}

/// Finds the mount of a path in the mount table. Resolves the path only if its text is not enough.
pub fn find(path: &Path) -> Result<Mounted> {
    let table = holdfast_mounts::mounted();
    let ours = |path: &Path| {
        holdfast_mounts::seen_through(&table, path).map(|(mounted, _)| mounted.clone()).filter(Mounted::is_holdfast)
    };
    let missing = || format!("cannot find {}", path.display());
    let absolute = std::path::absolute(path).with_context(missing)?;
    if let Some(mounted) = ours(&absolute).filter(|_| absolute.components().all(|part| part != Component::ParentDir)) {
        return Ok(mounted);
    }
    let (sender, resolved) = std::sync::mpsc::channel();
    std::thread::Builder::new().spawn(move || sender.send(absolute.canonicalize()))?;
    let Ok(real) = resolved.recv_timeout(RESOLVE_TIMEOUT) else {
        bail!("a file system on the way to {} does not answer; name the mount point itself", path.display());
    };
    ours(&real.with_context(missing)?).with_context(|| {
        format!(
            "{} is not on a Holdfast volume; `findmnt -t fuse.holdfast,fuseblk.holdfast` lists them",
            path.display()
        )
    })
}

/// Connects to the mount's worker. Returns `None` if the mount is gone.
pub async fn connect(mounted: &Mounted) -> Result<Option<Watcher>, WatchError> {
    let begun = Instant::now();
    // A later mount may get the same device number.
    while holdfast_mounts::mounted()
        .iter()
        .any(|other| other.device == mounted.device && other.source == mounted.source)
    {
        match Watcher::connect(mounted).await {
            Err(WatchError::Connect(_) | WatchError::Closed) if begun.elapsed() < WORKER_TIMEOUT => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            connected => return connected.map(Some),
        }
    }
    Ok(None)
}

fn print(report: &Report, point: &Path, json: bool) -> std::io::Result<()> {
    let mut output = std::io::stdout().lock();
    if json {
        writeln!(output, "{}", serde_json::to_string(report)?)?;
    } else if output.is_terminal() && std::env::var_os("TERM").is_some_and(|term| term != "dumb") {
        let size = ::console::Term::stdout().size_checked().filter(|(rows, columns)| *rows > 1 && *columns > 0);
        let screen = size.map(|(rows, columns)| (usize::from(rows) - 1, usize::from(columns)));
        writeln!(output, "{CLEAR}{}", text::lines(report, point, screen).join("\n"))?;
    } else {
        writeln!(output, "{}\n", text::lines(report, point, None).join("\n"))?;
    }
    output.flush()
}
