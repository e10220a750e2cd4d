//! `holdfast volume import` and `snapshot extract`, and the progress of all commands that copy files.

use crate::output::Output;
use crate::progress::Progress;
use anyhow::Result;
use holdfast_args::ExtractArguments;
use holdfast_args::terminal::signals;
use holdfast_backup::{Control, Copied, Extract, Phase, Repository};
use holdfast_client::ClusterFile;
use holdfast_types::{escape, readable};
use holdfast_wire::snapshot::Snapshot;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

pub async fn import(
    file: &ClusterFile,
    directory: &Path,
    name: &str,
    placement: &holdfast_wire::pools::Placement,
    output: Output,
) -> Result<ExitCode> {
    let Copied { bytes, inodes, .. } =
        holdfast_backup::import(file, directory, name, placement, &control(None)?).await?;
    let text = format!(
        "created volume {} from {directory:?}: {} in {inodes} inodes",
        escape::name(name),
        readable::bytes(bytes)
    );
    output.print(&json!({ "volume": name, "bytes": bytes, "inodes": inodes }), text).map(|()| ExitCode::SUCCESS)
}

pub async fn extract(file: &ClusterFile, snapshot: &Snapshot, what: ExtractArguments, output: Output) -> Result<()> {
    let wanted = Extract { path: what.path, to: what.to };
    let name = snapshot.full_name();
    let copied = holdfast_backup::extract(file, &snapshot.volume, &snapshot.name, &wanted, &control(None)?).await?;
    print_extracted(&wanted, &format!("snapshot {}", escape::name(&name)), copied, json!({ "snapshot": name }), output)
}

/// Prints the result of an extraction. `value` describes its source.
pub fn print_extracted(wanted: &Extract, from: &str, copied: Copied, mut value: Value, output: Output) -> Result<()> {
    let (Extract { path, to }, Copied { bytes, inodes, omitted }) = (wanted, copied);
    value["bytes"] = json!(bytes);
    value["inodes"] = json!(inodes);
    value["attributes_omitted"] = json!(omitted);
    if omitted > 0 {
        eprintln!(
            "holdfast: {omitted} owners and extended attributes were not set; that needs root, and a file system that has them"
        );
    }
    output
        .print(&value, format!("restored {path:?} of {from} as {to:?}: {} in {inodes} inodes", readable::bytes(bytes)))
}

/// Shows a command's progress in MiB until it is dropped, and cancels the command at SIGINT or SIGTERM.
pub fn control(repository: Option<&Repository>) -> Result<Control> {
    let repository = repository.cloned();
    let shown = Mutex::new(None::<(Progress, Instant)>);
    let report = move |at: holdfast_backup::Progress| {
        let traffic = repository.as_ref().map(Repository::traffic).unwrap_or_default();
        let (phase, detail) = match at.phase {
            Phase::Backup => ("backup (MiB)", (traffic.sent, "sent")),
            Phase::Restore => ("restore (MiB)", (traffic.received, "received")),
            Phase::Verify => ("verify (MiB)", (traffic.received, "received")),
            Phase::Copy => ("copy (MiB)", (at.done, "copied")),
            Phase::Compact => ("compact (MiB)", (traffic.sent, "sent")),
        };
        let mut shown = shown.lock();
        let (progress, drawn) = shown.get_or_insert_with(|| (Progress::new(phase), Instant::now()));
        if drawn.elapsed() >= REDRAW_INTERVAL {
            *drawn = Instant::now();
            let inodes = if at.inodes > 0 { format!("{} inodes, ", at.inodes) } else { String::new() };
            progress.describe(format!("{inodes}{} {}", readable::bytes(detail.0), detail.1), None);
            progress.at(0, at.done >> 20, at.total.div_ceil(1 << 20));
        }
    };
    Ok(Control { progress: Some(Arc::new(report)), cancel: Some(signals::shutdown()?.1) })
}
