//! Which processes of this host use a mounted volume, read from `/proc`.
//!
//! A container has the volume bound at its own mount point. Many other processes see the plugin's mount without using
//! it: the whole host, services with their own mount namespace, monitoring containers that bind `/`. If in doubt, a
//! process counts as a user.

use crate::engine::Engine;
use holdfast_mounts::{Mounted, mounted, mounted_in, place_of};
use std::collections::HashSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

/// Whether any process has the volume mounted somewhere other than the plugin's mount point, as a container does.
pub(crate) fn is_elsewhere(mount: &Mounted) -> std::io::Result<bool> {
    let own = mounted();
    let mut seen = HashSet::new();
    for entry in std::fs::read_dir("/proc")? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit) {
            continue;
        }
        let view = ["ns/mnt", "root"].map(|link| std::fs::read_link(entry.path().join(link)).ok());
        if view[0].is_some() && seen.contains(&view) {
            continue;
        }
        let table = mounted_in(&entry.file_name());
        if is_elsewhere_in(&table, &own, mount) {
            return Ok(true);
        }
        // A process that has just ended says nothing about its namespace.
        if !table.is_empty() {
            seen.insert(view);
        }
    }
    Ok(false)
}

/// The same for the mount table of one process; `own` is the plugin's.
fn is_elsewhere_in(table: &[Mounted], own: &[Mounted], mount: &Mounted) -> bool {
    let place = place_of(own, mount);
    let mut shown = table.iter().filter(|there| there.device == mount.device);
    shown.any(|there| place.is_none() || place_of(table, there) != place)
}

/// Whether a request by `thread` on the mount at `point` calls for a takeover. The engines' own requests (`docker cp`,
/// `docker create`) never do, nor does a read by a process that merely sees the host's mounts.
pub(crate) fn needs_takeover(thread: u32, changes: bool, point: Option<&Path>, engines: &[Engine]) -> bool {
    if engines.iter().any(|engine| engine.runs(thread)) {
        return false;
    }
    // runc looks at a volume before it binds it, so the takeover is complete when `docker start` returns. With another
    // runtime the container's first access triggers it.
    let is_runtime = std::fs::read(format!("/proc/{thread}/comm")).is_ok_and(|name| name.starts_with(b"runc:["));
    changes || is_runtime || !point.is_some_and(|point| is_bystander(thread, point, engines))
}

/// Whether a thread sees the mount only where the plugin or an engine does.
fn is_bystander(thread: u32, point: &Path, engines: &[Engine]) -> bool {
    let hosts: Vec<String> = engines.iter().map(|engine| engine.pid().to_string()).chain(["self".into()]).collect();
    let thread = thread.to_string();
    let namespace = |process: &String| std::fs::read_link(format!("/proc/{process}/ns/mnt")).ok();
    if namespace(&thread).is_some_and(|its| hosts.iter().any(|host| namespace(host).as_ref() == Some(&its))) {
        return true;
    }
    let own = mounted();
    let Some(mount) = own.iter().rfind(|there| there.point == point) else { return false };
    let of = |process: &String| places(&mounted_in(OsStr::new(process)), mount);
    // Read the hosts' tables before and after the thread's, because the binds of `docker cp` come and go.
    let mut public: Vec<Place> = hosts.iter().flat_map(of).collect();
    let its = of(&thread);
    public.extend(hosts.iter().flat_map(of));
    sees_only(&its, &public, place_of(&own, mount))
}

/// The directory that a mount covers, as a device and a path within it. `None` if it cannot be determined.
type Place = Option<(String, PathBuf)>;

/// Where a mount table shows the file system of `mount`.
fn places(table: &[Mounted], mount: &Mounted) -> Vec<Place> {
    let shown = table.iter().filter(|there| there.device == mount.device);
    shown.map(|there| place_of(table, there).map(|(device, path)| (device.to_owned(), path))).collect()
}

/// Whether a process sees the plugin's own mount, and no bind that the host lacks.
fn sees_only(its: &[Place], public: &[Place], own: Option<(&str, PathBuf)>) -> bool {
    let own = own.map(|(device, path)| (device.to_owned(), path));
    its.contains(&own) && its.iter().all(|place| place.is_some() && public.contains(place))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bystander_sees_the_plugins_mount_and_no_private_bind() {
        let place = |path: &str| Some(("8:1".to_owned(), PathBuf::from(path)));
        let public = [place("/mounts/db"), place("/copying/data")];
        for (who, its, expected) in [
            ("a monitor that binds /", vec![place("/mounts/db"), place("/copying/data")], true),
            ("a container", vec![place("/rootfs/data")], false),
            ("a container that also binds /", vec![place("/mounts/db"), place("/rootfs/data")], false),
            ("a sandbox below a bind of the host", vec![place("/copying/data")], false),
            ("a process whose root is the volume", vec![None], false),
            ("a process that cannot be seen", vec![], false),
        ] {
            assert_eq!(sees_only(&its, &public, Some(("8:1", "/mounts/db".into()))), expected, "{who}");
        }
    }

    #[test]
    fn the_engine_never_takes_over_and_host_processes_only_by_a_change() {
        let itself = std::process::id();
        let point = Some(Path::new("/proc"));
        let engine = Engine::of(itself.cast_signed()).expect("this process");
        assert!(!needs_takeover(itself, true, point, &[engine]));
        assert!(!needs_takeover(itself, false, point, &[]));
        assert!(needs_takeover(itself, true, point, &[Engine::dead()]));
        assert!(needs_takeover(0, false, point, &[engine]), "a caller that cannot be seen");
    }

    /// One mount of a table.
    fn seen(id: u32, parent: u32, device: &str, root: &str, point: &str) -> Mounted {
        let device = device.into();
        let kind = String::new();
        let source = String::new();
        let options = String::new();
        Mounted { id, parent, device, root: root.into(), point: point.into(), kind, source, options, shared: true }
    }

    #[test]
    fn containers_count_as_users_and_the_host_does_not() {
        // The plugin runs in a container that the engine manages. Its mounts also appear on the host, at another path.
        let shared = "/var/lib/docker/plugins/7/propagated-mount";
        let own = [
            seen(10, 1, "0:40", "/", "/"),
            seen(11, 10, "8:1", shared, "/mnt/holdfast"),
            seen(12, 11, "0:51", "/", "/mnt/holdfast/db"),
        ];
        let mut host = vec![
            seen(20, 1, "8:1", "/", "/"),
            seen(21, 20, "8:1", shared, shared),
            seen(22, 21, "0:51", "/", &format!("{shared}/db")),
        ];
        assert!(!is_elsewhere_in(&own, &own, &own[2]) && !is_elsewhere_in(&host, &own, &own[2]));
        let mut container = vec![seen(30, 1, "0:60", "/", "/"), seen(31, 30, "0:52", "/", "/data")];
        assert!(!is_elsewhere_in(&container, &own, &own[2]), "that is another volume");
        container.push(seen(32, 30, "0:51", "/", "/db"));
        assert!(is_elsewhere_in(&container, &own, &own[2]));
        // While the engine starts a container, its volume may be seen on the host alone.
        host.push(seen(23, 20, "0:51", "/", "/var/lib/docker/overlay2/9/merged/db"));
        assert!(is_elsewhere_in(&host, &own, &own[2]));
    }
}
