//! On a shared volume the kernel caches names, attributes, listings and pages, and shows another host's change at once.

use anyhow::ensure;
use holdfast_tests::{Cluster, Options, can_mount, until};
use rustix::fs::Dir;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const COLD_FILES: u32 = 50;
/// The calls that the kernel's requests for cacheable things turn into.
const CALLS: [&str; 4] = ["lookup", "get_attributes", "read_directory", "read"];

/// Two mounts. The first one, *here*, caches; the second one, *there*, changes.
struct Hosts {
    cluster: Cluster,
    mount: usize,
    roots: [PathBuf; 2],
}

impl Hosts {
    fn new() -> Self {
        let mut cluster =
            Cluster::start(&Options { groups: Some(4), ..Options::default() }).expect("a healthy cluster");
        let mounts = [(); 2].map(|()| cluster.mount().expect("mounted"));
        let roots = mounts.map(|mount| cluster.mounted(mount).path().to_path_buf());
        Self { cluster, mount: mounts[0], roots }
    }

    /// Makes a directory there, with the files `a` and `b` and the file `sub/c`. Returns its path here and there.
    fn directory(&self, name: &str) -> [PathBuf; 2] {
        let [here, there] = self.roots.clone().map(|root| root.join(name));
        fs::create_dir_all(there.join("sub")).expect("made");
        ["a", "b", "sub/c"].iter().for_each(|file| fs::write(there.join(file), file).expect("written"));
        [here, there]
    }

    fn calls(&mut self, calls: &[&str]) -> Vec<f64> {
        calls.iter().map(|call| self.cluster.mounted(self.mount).calls(call).unwrap_or(0.0)).collect()
    }

    /// Repeats `work` until the kernel here answers it without any of these calls.
    fn warm(&mut self, calls: &[&str], work: impl Fn()) {
        let cached = until("the kernel caches it", LIMIT, || {
            work();
            let before = self.calls(calls);
            work();
            let after = self.calls(calls);
            ensure!(before == after, "{calls:?} rose from {before:?} to {after:?}");
            Ok(())
        });
        cached.expect("cached");
    }

    fn warm_names(&mut self, directory: &Path) {
        self.warm(&["lookup"], || _ = sizes(directory));
    }
}

/// The sizes of the names that the tests change, without opening anything.
fn sizes(directory: &Path) -> [Option<u64>; 4] {
    ["a", "b", "sub/c", "new"].map(|name| match fs::metadata(directory.join(name)) {
        Ok(found) => Some(found.len()),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => panic!("{name}: {error}"),
    })
}

/// Lists a tree, and stats and reads each file. Returns the bytes read.
fn read_tree(at: &Path) -> usize {
    let entries = fs::read_dir(at).expect("listed").map(|entry| entry.expect("listed").path());
    let read = |path: PathBuf| match fs::metadata(&path).expect("there").is_dir() {
        true => read_tree(&path),
        false => fs::read(&path).expect("read").len(),
    };
    entries.map(read).sum()
}

fn a_warm_tree_needs_no_requests(hosts: &mut Hosts) {
    let [here, _] = hosts.directory("theirs");
    hosts.warm(&CALLS, || assert_eq!(read_tree(&here), 7));
    assert!(hosts.calls(&CALLS).iter().all(|count| *count > 0.0), "the mount counts these calls");
    let own = hosts.roots[0].join("own");
    fs::create_dir(&own).and_then(|()| fs::write(own.join("f"), [1; 300_000])).expect("written");
    hosts.warm(&CALLS, || assert_eq!(read_tree(&own), 300_000));
}

/// Each attempt takes a file that this host has never seen.
fn a_first_stat_needs_one_request(hosts: &mut Hosts, cold: &Path) {
    let mut files = 0..COLD_FILES;
    let once = until("a lookup that brings leased attributes", LIMIT, || {
        let before = hosts.calls(&["get_attributes"]);
        // Not `Path::exists`: it asks for the birth time, which the reply to a lookup cannot carry.
        rustix::fs::stat(cold.join(files.next().expect("a file is left").to_string()))?;
        ensure!(hosts.calls(&["get_attributes"]) == before, "the kernel asked for attributes");
        Ok(())
    });
    once.expect("one request");
}

fn cached_names_follow_at_once(hosts: &mut Hosts) {
    type Change = fn(&Path) -> std::io::Result<()>;
    let changes: [(Change, _); 5] = [
        (|at| fs::write(at.join("new"), "12"), [Some(1), Some(1), Some(5), Some(2)]),
        (
            |at| fs::hard_link(at.join("a"), at.join("kept")).and_then(|()| fs::remove_file(at.join("a"))),
            [None, Some(1), Some(5), None],
        ),
        (|at| fs::rename(at.join("a"), at.join("new")), [None, Some(1), Some(5), Some(1)]),
        (|at| fs::rename(at.join("sub/c"), at.join("b")), [Some(1), Some(5), None, None]),
        (|at| fs::rename(at.join("sub"), at.join("other")), [Some(1), Some(1), None, None]),
    ];
    let directories: Vec<_> = (0..changes.len()).map(|number| hosts.directory(&format!("names{number}"))).collect();
    for ((change, expected), [here, there]) in changes.into_iter().zip(directories) {
        hosts.warm_names(&here);
        change(&there).expect("changed");
        assert_eq!(sizes(&here), expected, "{}", here.display());
    }
}

fn a_name_that_a_rename_carries_is_recalled_too(hosts: &mut Hosts) {
    let ([from, _], [to, there]) = (hosts.directory("from"), hosts.directory("to"));
    for (name, is_contended) in [("a", false), ("b", true)] {
        hosts.warm(&["lookup"], || assert!(from.join(name).exists()));
        if is_contended {
            fs::create_dir(there.join("busy")).expect("made");
        }
        fs::rename(from.join(name), to.join("new")).expect("renamed");
        fs::rename(there.join("new"), there.join(name)).expect("renamed");
        assert!(!to.join("new").exists(), "{name}");
    }
}

fn a_cached_listing_follows_at_once(hosts: &mut Hosts) {
    let [here, there] = hosts.directory("listed");
    let count = || fs::read_dir(&here).expect("listed").count();
    hosts.warm(&["read_directory"], || assert_eq!(count(), 3));
    let mut held = Dir::new(File::open(&here).expect("opened")).expect("a directory");
    let directory = File::open(&there).expect("opened");
    let mtime = directory.metadata().and_then(|found| found.modified()).expect("told");
    for entries in 4..8 {
        // The kernel itself only compares the time.
        File::create(there.join(entries.to_string())).and_then(|_| directory.set_modified(mtime)).expect("made");
        held.rewind();
        assert_eq!((held.by_ref().count() - 2, count()), (entries, entries));
    }
}

fn hosts_that_recall_each_other_finish(hosts: &mut Hosts) {
    let both = hosts.directory("contended");
    let names = |host: usize, thread: usize| (0..5).map(move |file| format!("{host}-{thread}-{file}"));
    let all = || (0..2).flat_map(|host| (0..3).flat_map(move |thread| names(host, thread)));
    let absent = |at: &PathBuf| all().filter(|name| !at.join(name).exists()).count();
    hosts.warm(&["lookup"], || both.iter().for_each(|at| assert_eq!(absent(at), 30)));
    std::thread::scope(|scope| {
        for (host, thread) in (0..2).flat_map(|host| (0..3).map(move |thread| (host, thread))) {
            let both = &both;
            scope.spawn(move || {
                for name in names(host, thread) {
                    fs::create_dir(both[host].join(&name)).expect("made");
                    assert!(both[1 - host].join(&name).exists(), "{name}");
                }
            });
        }
    });
}

fn a_nested_mount_survives_a_recall(hosts: &mut Hosts) {
    let [here, there] = hosts.directory("nested");
    let inner = here.join("sub");
    mount("tmpfs", &inner, "tmpfs", MountFlags::empty(), None).expect("mounted");
    fs::write(inner.join("inside"), "").expect("written");
    hosts.warm_names(&here);
    fs::set_permissions(&there, Permissions::from_mode(0o700)).expect("changed");
    let survived = inner.join("inside").exists();
    let _ = unmount(&inner, UnmountFlags::DETACH);
    assert!(survived);
    assert_eq!(fs::metadata(&here).expect("there").permissions().mode() & 0o777, 0o700);
}

fn names_of_the_previous_worker_are_recalled(hosts: &mut Hosts) {
    let [here, there] = hosts.directory("restarted");
    hosts.warm_names(&here);
    let worker = hosts.cluster.mounted(hosts.mount).process().worker().expect("runs");
    kill_process(Pid::from_raw(worker).expect("a process"), Signal::KILL).expect("killed");
    fs::rename(there.join("a"), there.join("new")).expect("renamed");
    assert_eq!(sizes(&here), [None, Some(1), Some(5), Some(1)]);
}

#[test]
fn the_kernel_caches_until_another_host_changes_something() {
    if can_mount("kernel_cache::the_kernel_caches_until_another_host_changes_something", &[]) {
        let mut hosts = Hosts::new();
        let [cold, there] = hosts.directory("cold");
        (0..COLD_FILES).for_each(|file| drop(File::create(there.join(file.to_string())).expect("made")));
        a_warm_tree_needs_no_requests(&mut hosts);
        cached_names_follow_at_once(&mut hosts);
        a_name_that_a_rename_carries_is_recalled_too(&mut hosts);
        a_cached_listing_follows_at_once(&mut hosts);
        hosts_that_recall_each_other_finish(&mut hosts);
        a_nested_mount_survives_a_recall(&mut hosts);
        a_first_stat_needs_one_request(&mut hosts, &cold);
        names_of_the_previous_worker_are_recalled(&mut hosts);
    }
}
