//! A host's encryption settings: checks them as the servers will use them, before the host or the cluster changes.
//!
//! Invariant: no command goes on with a directory of its cluster that its key does not open, because it could not tell
//! what that directory holds.

use crate::local::host_dir::{HostDir, Record};
use crate::local::paths::{check_reachable, host_command, quote};
use crate::local::servers;
use crate::local::services::Services;
use crate::local::settings::{HIDDEN, ServerSettings};
use anyhow::{Context, Result, bail, ensure};
use holdfast_client::Cluster;
use holdfast_datadir::{Encryption, protection};
use holdfast_setup::directories::is_cluster_encrypted;
use holdfast_setup::encryption::{DataDirectory, OPTIONS};
use holdfast_wire::encryption::Protection;
use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

/// No server has this id, so its directory is new.
const NEW: u64 = 0;

/// The ids of the user and the group as which the units run the servers.
fn service_user(host_dir: &HostDir) -> Option<(u32, u32)> {
    let id = |flag| {
        String::from_utf8(Command::new("id").args([flag, "holdfast"]).output().ok()?.stdout).ok()?.trim().parse().ok()
    };
    Services::of(host_dir).has_systemd().then(|| id("-u").zip(id("-g")))?
}

/// The settings with which this process reads the key as the servers do.
pub fn as_servers(host_dir: &HostDir, settings: Option<&ServerSettings>) -> Option<Encryption> {
    let encryption = settings?.encryption.clone()?;
    Some(Encryption { user: service_user(host_dir), ..encryption })
}

/// Like [`as_servers`], for settings that no record has yet. Fails if their source supplies no key.
pub fn for_servers(host_dir: &HostDir, settings: Option<&Encryption>) -> Result<Option<Encryption>> {
    let Some(settings) = settings else { return Ok(None) };
    let encryption = Encryption { user: service_user(host_dir), ..settings.clone() };
    encryption.fingerprint()?;
    Ok(Some(encryption))
}

/// Those of the host with this directory, if `holdfast host` has set it up.
pub fn of_host(directory: &Path) -> Option<Encryption> {
    let host_dir = HostDir::new(directory).ok()?;
    as_servers(&host_dir, host_dir.record().ok()??.settings.as_ref())
}

/// Checks that the servers can read the key.
pub fn check_source(host_dir: &HostDir, settings: &ServerSettings) -> Result<()> {
    let Some(encryption) = as_servers(host_dir, Some(settings)) else { return Ok(()) };
    let Some(fingerprint) = encryption.fingerprint()? else { return Ok(()) };
    if let Some((files, user)) = encryption.key_files().zip(encryption.user) {
        files.iter().filter(|file| file.exists()).try_for_each(|file| share(file, user))?;
    }
    eprintln!("The disk key has the fingerprint {fingerprint}. Keep a copy elsewhere: without it, the data is lost.");
    Ok(())
}

/// Lets the servers' user read a key file.
fn share(file: &Path, (user, group): (u32, u32)) -> Result<()> {
    let real = file.canonicalize()?;
    if let Some(top) = HIDDEN.iter().find(|top| file.starts_with(top) || real.starts_with(top)) {
        bail!("the services cannot see {top}; put the key file elsewhere, such as /etc/holdfast-disk.key");
    }
    [file, &real].iter().filter_map(|path| path.parent()).try_for_each(check_reachable)?;
    let found = real.metadata()?;
    let bit = match (found.uid() == user, found.gid() == group) {
        (true, _) => 0o400,
        (false, true) => 0o040,
        (false, false) => 0o004,
    };
    if found.mode() & bit == 0 {
        let mode = Permissions::from_mode(found.mode() & 0o707 | 0o040);
        std::os::unix::fs::chown(&real, None, Some(group))
            .and_then(|()| std::fs::set_permissions(&real, mode))
            .with_context(|| format!("the user holdfast cannot read {}; let it", quote(file)))?;
        eprintln!("The group holdfast, which runs the servers, may now read {}.", quote(file));
    }
    Ok(())
}

/// Where servers that are new on this host would keep their data. Any host may get a metadata server.
fn new_directories(host_dir: &HostDir, settings: &ServerSettings) -> Vec<DataDirectory> {
    let mut disks: Vec<PathBuf> = settings.disks.iter().map(|disk| disk.join("holdfast-new")).collect();
    disks.extend(disks.is_empty().then(|| host_dir.data("storage", NEW)));
    let metadata = DataDirectory::of_metadata(host_dir.data("metadata", NEW));
    disks.into_iter().map(DataDirectory::of_storage).chain([metadata]).collect()
}

/// Checks the settings of a host without servers. `found` are the stores of its cluster on its disks.
pub fn check_new(host_dir: &HostDir, settings: &ServerSettings, found: impl Iterator<Item = PathBuf>) -> Result<()> {
    check_source(host_dir, settings)?;
    let encryption = as_servers(host_dir, Some(settings));
    found.into_iter().try_for_each(|path| unlock(&path, encryption.as_ref()))?;
    new_directories(host_dir, settings).iter().try_for_each(|directory| directory.check(encryption.as_ref()).map(drop))
}

/// Checks a directory that is to become a disk of a member.
pub async fn check_new_disk(
    host_dir: &HostDir,
    record: &Record,
    path: &Path,
    encryption: Option<&Encryption>,
) -> Result<()> {
    ensure!(
        !is_wrongly_plain(host_dir, record, path, encryption).await,
        "this cluster encrypts its disks, and {} would be plain. Repeat this command {OPTIONS}. A key also converts this \
         host's other directories",
        quote(path)
    );
    DataDirectory::of_storage(path.into()).check(encryption).map(drop)
}

/// Refuses a plain directory for a member's new metadata server.
pub async fn check_new_server(host_dir: &HostDir, record: &Record, id: u64) -> Result<()> {
    let encryption = record.settings.as_ref().and_then(|settings| settings.encryption.as_ref());
    ensure!(
        !is_wrongly_plain(host_dir, record, &host_dir.data("metadata", id), encryption).await,
        "this host is to run metadata server {id}, whose directory would be plain in an encrypted cluster. Run `{}` \
         {OPTIONS}",
        host_command(host_dir.path(), "update")
    );
    Ok(())
}

/// Whether a new directory would be plain in an encrypted cluster. A host that is not converted yet has no settings.
async fn is_wrongly_plain(host_dir: &HostDir, record: &Record, path: &Path, encryption: Option<&Encryption>) -> bool {
    let has_remedy = encryption.is_some_and(|settings| settings.has_source() || settings.declared);
    if has_remedy || protection(path, false) != Protection::Plain {
        return false;
    }
    if encryption.is_some() || record.is_half_encrypted {
        return true;
    }
    let Some(cluster) = host_dir.cluster_file().ok().and_then(|file| Cluster::connect(&file).ok()) else {
        return false;
    };
    is_cluster_encrypted(&cluster).await
}

/// Refuses a directory that stays locked.
pub fn unlock(directory: &Path, encryption: Option<&Encryption>) -> Result<()> {
    match holdfast_datadir::unlock(directory, encryption) {
        Err(error) if error.is_about_key() && servers::is_open(directory) => bail!(
            "{error}. Nothing was changed, because only its running server can still open it: do not restart that. Put the key \
             back. If it is lost, put a new key in its place, and run on a voter: holdfast admin disk-key rotate"
        ),
        Err(error) if error.is_about_key() => bail!(
            "{error}. Its data is intact, and nothing was changed. Repeat this command with that key in --disk-key-file or \
             --disk-key-command. Only if the key is lost for good, move the directory away"
        ),
        // The server reports a damaged directory.
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Refuses a change of a host whose running servers could not start again.
pub fn refuse_lost_key(host_dir: &HostDir, record: &Record) -> Result<()> {
    let encryption = as_servers(host_dir, record.settings.as_ref());
    let all = directories(host_dir, record).unwrap_or_default();
    all.iter().filter(|it| servers::is_open(&it.path)).try_for_each(|it| unlock(&it.path, encryption.as_ref()))
}

/// Whether a host's new directories would all be encrypted.
pub fn is_covered(host_dir: &HostDir, settings: &ServerSettings) -> bool {
    let is_below = |directory: &DataDirectory| protection(&directory.path, false) != Protection::Plain;
    settings.encryption.is_some() || new_directories(host_dir, settings).iter().all(is_below)
}

/// The directories of a member's servers.
pub fn directories(host_dir: &HostDir, record: &Record) -> Result<Vec<DataDirectory>> {
    let metadata = record.metadata.and_then(|id| Some((id, servers::read_metadata(host_dir, id).ok()?)));
    let metadata = metadata.map(|(id, config)| host_dir.server("metadata", id).join(config.data));
    let metadata = DataDirectory::of_metadata(metadata.unwrap_or_else(|| host_dir.data("metadata", NEW)));
    Ok(servers::configured_disks(host_dir, record)?
        .into_iter()
        .map(DataDirectory::of_storage)
        .chain([metadata])
        .collect())
}
