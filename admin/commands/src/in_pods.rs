//! Admin commands that change the cluster's directory. If that directory lives in a Helm release's Secrets, they name
//! the Helm command that does their work.

use crate::ca::Rotations;
use anyhow::{Result, bail};
use holdfast_args::{AdminCommand, CaCommand, MetadataCommand, StorageCommand};
use holdfast_client::ClusterFile;
use holdfast_setup::layout;
use holdfast_setup::pods::Pods;
use rustix::fs::{Access, access};
use std::path::Path;

/// The cluster's pods, if it runs in pods and the cluster file's directory is not the one that `init` wrote.
pub(crate) fn release(directory: &Path, file: &ClusterFile) -> Option<Pods> {
    let is_from_init = directory.join("ca").is_dir() || layout::servers(directory, "metadata").is_ok();
    file.metadata.iter().find_map(|server| Pods::of_address(&server.address)).filter(|_| !is_from_init)
}

/// Fails for a command that Helm must run instead. Needs no answer from the cluster.
pub fn refuse(file: &ClusterFile, command: &AdminCommand) -> Result<()> {
    let Some(pods) = release(&layout::directory_around(file), file) else { return Ok(()) };
    let rotations = || std::fs::read_to_string(&file.tls.authority).map(|roots| Rotations::of(&roots));
    let (task, value) = match command {
        AdminCommand::Metadata(MetadataCommand::Replace { old, .. }) => {
            ("replaces its metadata servers", format!("metadata.replace={{{old}}}"))
        }
        AdminCommand::Storage(StorageCommand::Replace { old, .. }) => {
            ("replaces its storage nodes", format!("storage.replace={{{old}}}"))
        }
        AdminCommand::Storage(StorageCommand::Add { .. }) => {
            ("adds its storage nodes", "storage.replicas=COUNT".into())
        }
        AdminCommand::Ca(CaCommand::Rotate) => {
            ("rotates its authority", format!("ca.rotate={}", rotations()?.finished + 1))
        }
        // A writable copy of the administrator's files can finish a rotation.
        AdminCommand::Ca(CaCommand::Finish { force }) if access(&file.tls.authority, Access::WRITE_OK).is_err() => {
            let step = if *force { "force" } else { "finish" };
            ("rotates its authority", format!("ca.{step}={}", rotations()?.finished + 1))
        }
        _ => return Ok(()),
    };
    bail!(
        "this cluster runs on Kubernetes. If you created it with `holdfast init`, run this command with that \
         directory. Otherwise Helm {task}: {}",
        pods.helm_upgrade(&value)
    )
}
