//! What a file handle must not reach. The oracle compares the ordinary use of handles with ext4.

use std::fs::{self, Permissions};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use holdfast_tests::command::{must, repository};
use holdfast_tests::mount::Mount;
use holdfast_tests::{Cluster, Options, can_mount};

const LIMIT: Duration = Duration::from_secs(60);
/// Where the inode's number is among the hexadecimal digits of a `struct file_handle`.
const INODE_DIGITS: Range<usize> = 16..32;

fn script(verb: &str, path: &Path, handle: Option<&str>) -> String {
    let mut command = Command::new("python3");
    command.arg("-IB").arg(repository().join("tests/posix/handles.py")).arg(verb).arg(path).args(handle);
    must(&mut command, LIMIT).expect("succeeds").trim().to_owned()
}

fn handle(mount: &Mount, path: &str) -> String {
    script("name", &mount.path().join(path), None)
}

/// A file's text, a directory's path or an error.
fn open(mount: &Mount, handle: &str) -> String {
    script("open", mount.path(), Some(handle))
}

/// Makes a file that holds its own path.
fn put(mount: &Mount, path: &str) {
    let file = mount.path().join(path);
    fs::create_dir_all(file.parent().expect("a parent")).and_then(|()| fs::write(&file, path)).expect("written");
}

pub fn small_cluster() -> Cluster {
    Cluster::start(&Options { metadata: 1, storage: 1, replicas: 1, groups: Some(1), ..Options::default() })
        .expect("a healthy cluster")
}

pub fn mount(cluster: &Cluster, file: &Path, name: &str, volume: &str, options: &str) -> Mount {
    let at = cluster.folder().join(name);
    let log = at.with_extension("log");
    let mut mount = Mount::prepare(Vec::new(), file, volume, &at, &log, cluster.janitor(), None).expect("prepared");
    mount.process().add_words(&["-o", options]);
    mount.restart().expect("mounted");
    mount
}

#[test]
fn a_handle_does_not_leave_the_mounted_directory() {
    if !can_mount("handles::a_handle_does_not_leave_the_mounted_directory", &["python3"]) {
        return;
    }
    let cluster = small_cluster();
    let whole = mount(&cluster, &cluster.file(), "whole", "main", "rw");
    put(&whole, "top/shared/a/b/file");
    put(&whole, "top/private/secret");
    let part = mount(&cluster, &cluster.file(), "part", "main", "subdir=top/shared");
    let [root, a, b, file] = [".", "a", "a/b", "a/b/file"].map(|path| handle(&part, path));
    assert_eq!([&root, &a, &b, &file].map(|handle| open(&part, handle)), [".", "a", "a/b", "top/shared/a/b/file"]);

    for path in ["top", "top/shared", "top/private", "top/private/secret"] {
        let foreign = handle(&whole, path);
        let mut edited = file.clone();
        edited.replace_range(INODE_DIGITS, &foreign[INODE_DIGITS]);
        assert_eq!([open(&part, &foreign), open(&part, &edited)], ["ESTALE"; 2], "{path}");
    }

    let [inside, outside] = ["top/shared/a", "top/private/a"].map(|path| whole.path().join(path));
    fs::rename(&inside, &outside).expect("moved out");
    assert_eq!([open(&part, &a), open(&part, &b)], ["ESTALE"; 2]);
    fs::rename(&outside, &inside).expect("moved back");
    assert_eq!(open(&part, &b), "a/b");
}

#[test]
fn a_handle_never_names_another_file_after_a_rollback_or_in_a_clone() {
    if !can_mount("handles::a_handle_never_names_another_file_after_a_rollback_or_in_a_clone", &["python3"]) {
        return;
    }
    let cluster = small_cluster();
    let mut main = mount(&cluster, &cluster.file(), "origin", "main", "rw");
    put(&main, "old");
    cluster.admin(&["snapshot", "create", "main", "one"]).expect("taken");
    put(&main, "new");
    let [old, new] = ["old", "new"].map(|path| handle(&main, path));

    cluster.admin(&["volume", "create", "copy", "--from", "main@one"]).expect("cloned");
    let copy = mount(&cluster, &cluster.file(), "copy", "copy", "rw");
    assert_eq!(handle(&copy, "old")[INODE_DIGITS], old[INODE_DIGITS], "a clone has its origin's numbers");
    assert_eq!(open(&copy, &old), "ESTALE");

    main.unmount().expect("unmounted");
    cluster.admin(&["volume", "rollback", "main", "one", "--yes"]).expect("rolled back");
    main.restart().expect("mounted");
    put(&main, "newer");
    assert_eq!([open(&main, &old), open(&main, &new)], ["old", "ESTALE"]);
}

#[test]
fn a_handle_does_not_get_around_root_squash() {
    if !can_mount("handles::a_handle_does_not_get_around_root_squash", &["python3"]) {
        return;
    }
    let cluster = small_cluster();
    let plain = mount(&cluster, &cluster.file(), "plain", "main", "rw");
    for (path, mode) in [("public", 0o644), ("secret", 0o600)] {
        put(&plain, path);
        fs::set_permissions(plain.path().join(path), Permissions::from_mode(mode)).expect("set");
    }
    let out = cluster.folder().join("credential");
    let create = "credential create squashed --volume main --access write --root-squash --out".split(' ');
    cluster.admin(&Vec::from_iter(create.chain(out.to_str()))).expect("created");
    let squashed = mount(&cluster, &out.join("cluster.toml"), "squashed", "main", "rw");
    assert_eq!(["public", "secret"].map(|path| open(&squashed, &handle(&plain, path))), ["public", "EACCES"]);
}
