//! Publishes a mount at other paths with bind mounts, and recognizes the copies that mount propagation creates.
//!
//! A mount inside a directory that is visible at several paths, such as a kubelet's directory that is bound elsewhere
//! or shared with a container, appears at all of them. Such a copy is not a publication: it covers the same directory
//! as its original ([`place_of`]), and is unmounted with it.

use crate::cluster::Cluster;
use crate::error::VolumeError;
use crate::mount::{LAYERS_MAX, Mounts, absolute, is_on_top, is_volume, mounted_at, table, words};
use crate::scratch::{is_scratch, remove_scratch, scratch};
use holdfast_mounts::{Mounted, place_at, place_of};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};
use std::path::{Path, PathBuf};

impl<C: Cluster> Mounts<C> {
    /// Binds a volume's mount to another path. Idempotent.
    ///
    /// # Errors
    /// [`VolumeError::NotMounted`] if the volume is not mounted at `from`; [`VolumeError::Occupied`] if `to` has
    /// something else, or the same volume with another mode.
    pub async fn bind(&self, name: &str, from: &Path, to: &Path, read_only: bool) -> Result<(), VolumeError> {
        let from = absolute(from).await?;
        let to = absolute(to).await?;
        let source = mounted_at(&from).await.filter(|there| is_volume(there, name));
        let Some(source) = source else { return Err(VolumeError::NotMounted { name: name.into(), point: from }) };
        let read_only = read_only || source.is_read_only();
        for _ in 0..LAYERS_MAX {
            let Some(there) = mounted_at(&to).await else {
                let point = to.clone();
                let bound = tokio::task::spawn_blocking(move || bind(&source, &from, &to, read_only)).await;
                return bound.map_err(|error| VolumeError::Mount { point, reason: error.to_string() })?;
            };
            if !is_volume(&there, name) {
                return Err(VolumeError::Occupied { point: to, what: format!("{} is mounted there", there.source) });
            }
            if there.device == source.device {
                if there.is_read_only() == read_only {
                    return Ok(());
                }
                let what = format!("volume {name:?} is mounted there {}", words(there.is_read_only()));
                return Err(VolumeError::Occupied { point: to, what });
            }
            tracing::warn!(point = %to.display(), "removing the bind of a replaced mount");
            self.take_away(&to).await?;
        }
        Err(VolumeError::Occupied { point: to, what: "too many dead mounts are stacked there; unmount them".into() })
    }

    /// Removes a volume's bind, even if it is in use, and then its directory. Succeeds if there is no bind.
    ///
    /// # Errors
    /// [`VolumeError::Occupied`] if something else is mounted over it, or the directory is not empty.
    pub async fn unbind(&self, name: &str, at: &Path) -> Result<(), VolumeError> {
        let at = absolute(at).await?;
        for _ in 0..LAYERS_MAX {
            if !is_on_top(name, &at).await? {
                break;
            }
            self.take_away(&at).await?;
        }
        for copy in self.left_behind(name, &at).await {
            self.take_away(&copy).await?;
            remove_scratch(&copy);
        }
        clear(&scratch(&at)).map_err(|errno| VolumeError::Mount { point: at.clone(), reason: errno.to_string() })?;
        // Leave the directory if another volume is mounted there by now.
        if mounted_at(&at).await.is_some() { Ok(()) } else { remove(&at) }
    }

    /// A path other than `but` at which the mount at `from` is published, if any.
    ///
    /// # Errors
    /// [`VolumeError::Mount`] when a path cannot be resolved.
    pub async fn published_beside(&self, name: &str, from: &Path, but: &Path) -> Result<Option<PathBuf>, VolumeError> {
        let from = absolute(from).await?;
        let but = absolute(but).await?;
        let table = table().await;
        let known = [place_at(&table, &from), place_at(&table, &but)];
        // A bind of a subdirectory is a container's `subPath`, which belongs to an existing publication.
        let whole = |there: &&Mounted| there.root == Path::new("/") && !known.contains(&place_of(&table, there));
        Ok(same_mount(&table, name, &from).find(whole).map(|there| there.point.clone()))
    }

    /// Another path that shows any part of the mount at `from`, ignoring propagated copies.
    pub(crate) async fn shown_elsewhere(&self, name: &str, from: &Path) -> Option<PathBuf> {
        let table = table().await;
        let itself = place_at(&table, from);
        let mut others = same_mount(&table, name, from).filter(|there| place_of(&table, there) != itself);
        others.next().map(|there| there.point.clone())
    }

    /// Propagated copies that outlived their mount, and temporary binds that a killed plugin left.
    pub(crate) async fn left_behind(&self, name: &str, point: &Path) -> Vec<PathBuf> {
        let table = table().await;
        let itself = place_at(&table, point);
        let copies = table.iter().filter(|there| is_volume(there, name) && there.point != point);
        let left = copies.filter(|there| is_scratch(there) || (itself.is_some() && place_of(&table, there) == itself));
        left.map(|there| there.point.clone()).collect()
    }
}

/// The other mount table entries of the mount at `from`.
fn same_mount<'a>(table: &'a [Mounted], name: &str, from: &'a Path) -> impl Iterator<Item = &'a Mounted> {
    let source = table.iter().rfind(|there| there.point == from && is_volume(there, name));
    let same = move |there: &&Mounted| source.is_some_and(|source| there.device == source.device);
    table.iter().filter(same).filter(move |there| there.point != from && !is_scratch(there))
}

fn bind(source: &Mounted, from: &Path, to: &Path, read_only: bool) -> Result<(), VolumeError> {
    let failed = |reason: String| VolumeError::Mount { point: to.into(), reason };
    let errno = |errno: Errno| failed(errno.to_string());
    std::fs::create_dir_all(to).map_err(|error| failed(error.to_string()))?;
    if !read_only {
        return rustix::mount::mount_bind(from, to).map_err(errno);
    }
    let scratch = scratch(to);
    clear(&scratch).map_err(errno)?;
    std::fs::create_dir_all(&scratch).map_err(|error| failed(error.to_string()))?;
    rustix::mount::mount_bind(from, &scratch).map_err(errno)?;
    let made = rustix::mount::mount_remount(&scratch, MountFlags::BIND | MountFlags::RDONLY | flags(source), "")
        .and_then(|()| rustix::mount::mount_bind(&scratch, to));
    let cleared = clear(&scratch);
    made.and(cleared).map_err(errno)
}

/// Flags of a mount that a bind of it keeps.
fn flags(of: &Mounted) -> MountFlags {
    let each = of.options.split(',').map(|word| match word {
        "nosuid" => MountFlags::NOSUID,
        "nodev" => MountFlags::NODEV,
        "noexec" => MountFlags::NOEXEC,
        "noatime" => MountFlags::NOATIME,
        "relatime" => MountFlags::RELATIME,
        _ => MountFlags::empty(),
    });
    each.fold(MountFlags::empty(), |all, one| all | one)
}

/// Removes a temporary bind that a killed plugin left.
fn clear(scratch: &Path) -> Result<(), Errno> {
    while holdfast_mounts::mounted_at(scratch).is_some() {
        rustix::mount::unmount(scratch, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    match std::fs::remove_dir(scratch) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(at = %scratch.display(), %error, "directory left behind");
        }
        _ => {}
    }
    Ok(())
}

/// Removes an empty directory, if it is there.
fn remove(at: &Path) -> Result<(), VolumeError> {
    match std::fs::remove_dir(at) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::DirectoryNotEmpty => {
            Err(VolumeError::Occupied { point: at.into(), what: "the directory under the mount is not empty".into() })
        }
        done => done.map_err(|error| VolumeError::Mount { point: at.into(), reason: error.to_string() }),
    }
}
