//! The root file system of a mount that has left a container. It is private, in memory, and freed with its last
//! process.
//!
//! ```text
//! /.holdfast                    the program's copy on the host, read-only; the loader's usual path links to it
//! /etc/holdfast                 copies of the cluster file and its credentials; `origin` links to the plugin's file
//! /etc/resolv.conf, hosts, ...  copies, so that names resolve as they do for the plugin
//! /var/lib/holdfast/quarantine  the host's quarantine directory
//! the disk cache and its key    the host's directories, if the mount has a cache
//! the mount point's parent      shared with the host: the mount appears and is unmounted there
//! /proc, /sys, a few devices
//! ```
//! Invariants:
//! * The mounts and unmounts that build it do not propagate.
//! * No key is written to a disk, and the administrator's key stays with the plugin.

use super::error::{OutliveError, cannot};
use super::files::{below, check_own_mounts, make, replace};
use super::program::{LIBRARIES, PROGRAM, libraries};
use holdfast_client::{ClusterFile, TlsFiles};
use holdfast_rpc::Identity;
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
/// Where the root is assembled: a mount that every container has, and from which nothing is needed.
const SITE: &str = "/sys";
/// The temporary location of the container's root.
const FORMER: &str = "/.former";

/// Gives this process a root with everything that a mount on `point` needs. The process must have a private mount
/// namespace, and `home` must hold the program's copy. The directories in `kept` stay at their paths. Returns the
/// command that starts that copy, and the cluster file's new path.
///
/// # Errors
/// [`OutliveError`]; the process must then exit.
pub fn leave_root(
    home: &Path,
    cluster_file: &Path,
    point: &Path,
    kept: &[PathBuf],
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
    // Bind the mount point's parent last, because it is shared: any mount inside it would propagate to the host.
    for directory in kept.iter().map(PathBuf::as_path).chain([around]) {
        make(directory)?;
        bind(directory, &below(root, directory))?;
    }
    make(&below(root, FORMER))?;
    rustix::process::pivot_root(root, below(root, FORMER)).map_err(cannot("change the root to", root))?;
    std::env::set_current_dir("/").map_err(cannot("enter", "/"))?;
    // Make the former root private first. Otherwise unmounting it would unmount all of the host's volumes.
    let apart = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    mount_change(FORMER, apart).map_err(cannot("set apart", FORMER))?;
    rustix::mount::unmount(FORMER, UnmountFlags::DETACH).map_err(cannot("unmount", FORMER))?;
    let mut command = Command::new(Path::new(HOME).join(PROGRAM));
    command.env("LD_LIBRARY_PATH", Path::new(HOME).join(LIBRARIES));
    Ok((command, CLUSTER_FILE.into()))
}

/// Checks that mounts in `directory` propagate to the host. Without propagation a mount would succeed, but its users
/// would see the empty directory beneath it.
fn check_shared(directory: &Path) -> Result<(), OutliveError> {
    let real = directory.canonicalize().map_err(cannot("find", directory))?;
    let table = holdfast_mounts::mounted();
    let shared = holdfast_mounts::seen_through(&table, &real).is_some_and(|(through, _)| through.shared);
    if shared { Ok(()) } else { Err(OutliveError::NotShared(real)) }
}

/// A non-recursive bind, so that it keeps no other volume busy.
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
    // Clears `noexec`, which container hosts often set on /var.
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

/// Updates the copies in a mount's root from their originals, as this process sees them. Credentials are replaced only
/// if a worker could start with the new ones in the same cluster, and continue its session.
pub(super) fn furnish(root: &Path) -> Result<(), OutliveError> {
    for file in NAMES {
        match std::fs::read(file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            read => put(&below(root, file), &read.map_err(cannot("read", file))?)?,
        }
    }
    let origin = std::fs::read_link(below(root, ORIGIN)).map_err(cannot("read", ORIGIN))?;
    let before = ClusterFile::load(&below(root, CLUSTER_FILE));
    if before.is_ok() && !origin.exists() {
        // An earlier plugin with other credentials has started the mount.
        return Ok(());
    }
    let cluster = ClusterFile::load(&origin)?;
    if let Ok(before) = before {
        if before.cluster != cluster.cluster {
            return Err(cannot("use", origin)(io::Error::other("it now describes another cluster")));
        }
        // Validate the new credentials here: the plugin uses another certificate and would not notice invalid ones.
        let holder = |tls: &TlsFiles| Identity::load(&tls.certificate, &tls.key, &tls.authority).map(|own| own.me());
        let new = holder(&cluster.tls).map_err(io::Error::other).map_err(cannot("use", origin))?;
        if holder(&before.tls).is_ok_and(|old| old != new) {
            // Only the credential that has opened a session can continue it.
            return Ok(());
        }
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

    #[test]
    fn mount_keeps_the_identity_that_opened_its_session() {
        let folder = tempfile::tempdir().expect("a folder");
        let [root, origin] = ["root", "cluster.toml"].map(|name| folder.path().join(name));
        let tls = "tls = { authority = 'ca.pem', certificate = 'cert.pem', key = 'key.pem' }";
        let description = format!("cluster = '{:032x}'\n{tls}\nmetadata = [{{ id = 1, address = 'a:1' }}]", 255);
        std::fs::write(&origin, description).expect("written");
        make(&below(&root, CONFIG)).expect("made");
        symlink(&origin, below(&root, ORIGIN)).expect("made");
        let authority = holdfast_rpc::ca::Authority::create(holdfast_types::ClusterId(255)).expect("made");
        let is_taken = |id| {
            let issued = authority.issue(holdfast_rpc::PeerIdentity { role: holdfast_rpc::Role::Client, id });
            let issued = issued.expect("issued");
            issued.write(folder.path()).expect("written");
            furnish(&root).expect("no error");
            std::fs::read_to_string(below(&root, CONFIG).join("key.pem")).expect("there") == issued.key
        };
        assert_eq!([1, 1, 2].map(is_taken), [true, true, false]);
        std::fs::remove_file(&origin).expect("removed");
        furnish(&root).expect("it keeps what it has");
    }

    #[test]
    fn mount_keeps_its_key_if_the_new_one_is_unusable() {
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
