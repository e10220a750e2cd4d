//! The root of a mount that has left a container: in memory, its own, and gone with its last process.
//!
//! ```text
//! /.holdfast                    the program's copy on the host, read only; links to it where the loader is looked for
//! /etc/holdfast                 copies of the cluster's description and of what it names; `origin` says where the plugin has it
//! /etc/resolv.conf, hosts, ...  copies: names mean what they mean to the plugin
//! /var/lib/holdfast/quarantine  the host's
//! the mount point's parent      shared with the host: the mount appears there, and is taken away from there
//! /proc, /sys, a few devices
//! ```
//! Invariants:
//! * Nothing that is mounted or unmounted on the way shows anywhere else.
//! * No key gets onto a disk, and the administrator's stays with the plugin.

use super::program::{LIBRARIES, PROGRAM, libraries};
use super::{OutliveError, below, cannot, check_own_mounts, make, replace};
use holdfast_client::{Cluster, ClusterFile, TlsFiles};
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_change, mount_remount};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

pub(super) const HOME: &str = "/.holdfast";
const CONFIG: &str = "/etc/holdfast";
const CLUSTER_FILE: &str = "/etc/holdfast/cluster.toml";
const ORIGIN: &str = "/etc/holdfast/origin";
const NAMES: [&str; 3] = ["/etc/resolv.conf", "/etc/hosts", "/etc/nsswitch.conf"];
const DEVICES: [&str; 3] = ["/dev/fuse", "/dev/null", "/dev/urandom"];
/// Where it is put together: a mount that every container has, and of which nothing is taken along.
const SITE: &str = "/sys";
/// Where the container's root is for a moment.
const FORMER: &str = "/.former";

/// Gives this process, which must have a namespace of mounts for itself, a root with what a mount on `point` needs. `home` has the program's
/// copy. Returns how that is started, and where the description of the cluster is now.
///
/// # Errors
/// [`OutliveError`]; this process is of no use then.
pub fn leave_root(
    home: &Path,
    cluster_file: &Path,
    point: &Path,
    quarantine: Option<&Path>,
) -> Result<(Command, PathBuf), OutliveError> {
    check_own_mounts()?;
    let around = point.parent().unwrap_or(point);
    check_shared(around)?;
    let root = Path::new(SITE);
    mount_change(root, MountPropagationFlags::PRIVATE).map_err(cannot("set apart", root))?;
    mount("holdfast-root", root, "tmpfs", MountFlags::NOSUID, c"mode=700").map_err(cannot("mount on", root))?;
    bring_kernel(root)?;
    bring_program(root, home)?;
    make(&below(root, CONFIG))?;
    symlink(cluster_file, below(root, ORIGIN)).map_err(cannot("write", ORIGIN))?;
    furnish(root)?;
    // The second one last: it is shared, and whatever came to lie in it would be the host's as well.
    for directory in quarantine.into_iter().chain([around]) {
        make(directory)?;
        bind(directory, &below(root, directory))?;
    }
    make(&below(root, FORMER))?;
    rustix::process::pivot_root(root, below(root, FORMER)).map_err(cannot("change the root to", root))?;
    std::env::set_current_dir("/").map_err(cannot("enter", "/"))?;
    // Were it still shared, all volumes of the host would be unmounted with it.
    let apart = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    mount_change(FORMER, apart).map_err(cannot("set apart", FORMER))?;
    rustix::mount::unmount(FORMER, UnmountFlags::DETACH).map_err(cannot("unmount", FORMER))?;
    let mut command = Command::new(Path::new(HOME).join(PROGRAM));
    command.env("LD_LIBRARY_PATH", Path::new(HOME).join(LIBRARIES));
    Ok((command, CLUSTER_FILE.into()))
}

/// Else the mount would be made, and its users be given the empty directory beneath.
fn check_shared(directory: &Path) -> Result<(), OutliveError> {
    let real = directory.canonicalize().map_err(cannot("find", directory))?;
    let table = holdfast_mounts::mounted();
    let shared = holdfast_mounts::seen_through(&table, &real).is_some_and(|(through, _)| through.shared);
    if shared { Ok(()) } else { Err(OutliveError::NotShared(real)) }
}

/// A directory without what is mounted in it: other volumes are not held.
fn bind(from: &Path, to: &Path) -> Result<(), OutliveError> {
    make(to)?;
    mount_bind(from, to).map_err(cannot("take along", from))
}

fn bring_kernel(root: &Path) -> Result<(), OutliveError> {
    for (kind, at) in [("proc", "/proc"), ("sysfs", "/sys")] {
        make(&below(root, at))?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        mount(kind, below(root, at), kind, flags, c"").map_err(cannot("mount", at))?;
    }
    make(&below(root, "/dev"))?;
    // With it the mount is `fuseblk`, where `sync` waits.
    let loop_control = Some("/dev/loop-control").filter(|device| Path::new(device).exists());
    DEVICES.into_iter().chain(loop_control).try_for_each(|device| {
        std::fs::write(below(root, device), "").map_err(cannot("write", device))?;
        mount_bind(device, below(root, device)).map_err(cannot("take along", device))
    })
}

fn bring_program(root: &Path, home: &Path) -> Result<(), OutliveError> {
    bind(home, &below(root, HOME))?;
    // Without `noexec`, which hosts for containers often have on /var.
    let flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
    mount_remount(below(root, HOME), flags, "").map_err(cannot("protect", home))?;
    for library in libraries(Path::new("/proc/self/exe"))? {
        let (Some(directory), Some(name)) = (library.parent(), library.file_name()) else { continue };
        make(&below(root, directory))?;
        let copy = Path::new(HOME).join(LIBRARIES).join(name);
        symlink(copy, below(root, &library)).map_err(cannot("write", &library))?;
    }
    Ok(())
}

/// Makes the copies in a mount's root what their originals are now, as this process sees them. Credentials stay as they are unless a worker could
/// start with the new ones, in the same cluster. But for the first time, within a runtime.
pub(super) fn furnish(root: &Path) -> Result<(), OutliveError> {
    for file in NAMES {
        match std::fs::read(file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            read => put(&below(root, file), &read.map_err(cannot("read", file))?)?,
        }
    }
    let origin = std::fs::read_link(below(root, ORIGIN)).map_err(cannot("read", ORIGIN))?;
    let cluster = ClusterFile::load(&origin)?;
    if let Ok(before) = ClusterFile::load(&below(root, CLUSTER_FILE)) {
        if before.cluster != cluster.cluster {
            return Err(cannot("go on with", origin)(io::Error::other("it describes another cluster now")));
        }
        // The plugin has a certificate of its own, and would not notice. Nothing is sent.
        Cluster::connect(&cluster).map_err(io::Error::other).map_err(cannot("go on with", origin))?;
    }
    let read = |file: &Path| std::fs::read(file).map_err(cannot("read", file));
    let tls = TlsFiles { authority: "ca.pem".into(), certificate: "cert.pem".into(), key: "key.pem".into() };
    for (name, text) in [
        (&tls.authority, read(&cluster.tls.authority)?),
        (&tls.certificate, read(&cluster.tls.certificate)?),
        (&tls.key, read(&cluster.tls.key)?),
    ] {
        put(&below(root, CONFIG).join(name), &text)?;
    }
    put(&below(root, CLUSTER_FILE), ClusterFile { tls, ..cluster }.to_toml().as_bytes())
}

fn put(file: &Path, text: &[u8]) -> Result<(), OutliveError> {
    if std::fs::read(file).is_ok_and(|has| has == text) {
        Ok(())
    } else {
        replace(file, |new| std::fs::write(new, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_mount_keeps_its_key_when_no_worker_could_start_with_the_new_one() {
        let folder = tempfile::tempdir().expect("a folder");
        let [root, origin, pem] = ["root", "cluster.toml", "pem"].map(|name| folder.path().join(name));
        let tls = "tls = { authority = 'pem', certificate = 'pem', key = 'pem' }";
        let description = format!("cluster = '{:032x}'\n{tls}\nmetadata = [{{ id = 1, address = 'a:1' }}]", 255);
        std::fs::write(&origin, description).expect("written");
        make(&below(&root, CONFIG)).expect("made");
        symlink(&origin, below(&root, ORIGIN)).expect("made");
        std::fs::write(&pem, "first").expect("written");
        furnish(&root).expect("the first worker says what is wrong with these");
        std::fs::write(&pem, "broken").expect("written");
        furnish(&root).expect_err("refused");
        assert_eq!(std::fs::read_to_string(below(&root, CONFIG).join("key.pem")).expect("there"), "first");
    }
}
