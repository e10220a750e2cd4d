//! `holdfast admin quarantine`: decrypts the writes that a mount of an encrypted cluster has saved.
//!
//! Invariant: the cluster's private key stays on the metadata servers. They give out only the secret of one archive.

use crate::common::{PROBE_TIMEOUT, ask_map};
use crate::output::Output;
use anyhow::{Context, Result, bail};
use holdfast_client::Cluster;
use holdfast_sealed::archive::{FILE_NAME, Reader};
use holdfast_types::escape;
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::encryption::{DiskKeyRequest, Seal, SealingSecret};
use serde_json::json;
use std::fs::{DirBuilder, File};
use std::io::BufReader;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::process::ExitCode;

/// Writes the files of a sealed `folder` into the new directory `to`. They are durable on return, and the folder stays.
pub async fn open(cluster: &Cluster, folder: &Path, to: &Path, output: Output) -> Result<ExitCode> {
    let path = folder.join(FILE_NAME);
    let (source, target) = (escape::path(&path), escape::path(to));
    let reader = File::open(&path).and_then(|file| Reader::new(BufReader::new(file))).with_context(|| {
        format!("cannot read {source}. Give the folder that the mount's log names; a plain one needs no command")
    })?;
    let secret = ask_secret(cluster, reader.seal()).await.with_context(|| format!("cannot open {source}"))?;
    DirBuilder::new().mode(0o700).create(to).with_context(|| format!("cannot create the new directory {target}"))?;
    let files = reader.extract(&secret, to).with_context(|| format!("{target} has only a part of {source}"))?;
    File::open(to.join(".."))?.sync_all()?;
    let text = format!("{target} has {files} files. Start with ABOUT.txt there.");
    output.print(&json!({ "directory": to.to_string_lossy(), "files": files }), text)?;
    Ok(ExitCode::SUCCESS)
}

/// Asks each metadata server in turn, because one may be down, or behind.
async fn ask_secret(cluster: &Cluster, seal: Seal) -> Result<SealingSecret> {
    cluster.learn(&ask_map(cluster).await?.servers);
    let mut reason = String::from("no metadata server answers");
    for server in cluster.servers() {
        match cluster.ask_server(server, AdminRequest::DiskKeys(DiskKeyRequest::Unseal(seal)), PROBE_TIMEOUT).await {
            Some(AdminAnswer::Unsealed(secret)) => return Ok(secret),
            Some(AdminAnswer::Refused(refusal)) => reason = refusal,
            Some(_) | None => {}
        }
    }
    bail!("{reason}. Use the cluster that the volume was mounted from")
}
