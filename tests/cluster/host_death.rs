//! After a host dies, a closed file holds its old or its new content, and a new one is whole or absent.

use holdfast_tests::mount::Wanted;
use holdfast_tests::{Cluster, Options, can_mount};
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

/// A file that commits with its create, and one that takes several writes to storage.
const SIZES: [usize; 2] = [9000, 2_500_000];
const NEW_FILES: usize = 20;

/// The flush timer does not fire during the test.
fn mount(cluster: &mut Cluster) -> (usize, PathBuf) {
    let options = format!("writeback_delay=600,quarantine={}", cluster.folder().join("quarantine").display());
    let wanted = Wanted { volume: "main", options: &options, ..Wanted::default() };
    let mount = cluster.prepare_mount_of(&wanted).expect("prepared");
    cluster.mounted(mount).restart().expect("mounted");
    (mount, cluster.mounted(mount).path().to_path_buf())
}

fn sync(path: &Path) {
    File::open(path).and_then(|file| file.sync_all()).expect("synced");
}

/// Rewrites synced files in three ways, and creates new ones before and after a sync of another directory.
fn write(at: &Path) {
    fs::create_dir(at).expect("made");
    for size in SIZES {
        let paths = ["o_trunc", "ftruncate", "in-place"].map(|way| at.join(format!("{way}-{size}")));
        for path in &paths {
            fs::write(path, vec![1; size]).expect("written");
            sync(path);
        }
        fs::write(&paths[0], vec![2; size]).expect("rewritten");
        for (path, truncates) in [(&paths[1], true), (&paths[2], false)] {
            let mut file = OpenOptions::new().write(true).open(path).expect("opened");
            if truncates {
                file.set_len(0).expect("truncated");
            }
            file.write_all(&vec![2; size]).expect("rewritten");
        }
        fs::write(at.join(format!("new-{size}")), vec![2; size]).expect("written");
        fs::write(at.join("temporary"), vec![2; size]).expect("written");
        fs::rename(at.join("temporary"), at.join(format!("renamed-{size}"))).expect("renamed");
    }
    fs::create_dir(at.join("other")).expect("made");
    sync(&at.join("other"));
    for n in 0..NEW_FILES {
        fs::write(at.join(format!("late-{n}")), vec![2; SIZES[0]]).expect("written");
    }
}

fn check(at: &Path) {
    for size in SIZES {
        for way in ["o_trunc", "ftruncate", "in-place", "new", "renamed"] {
            let path = at.join(format!("{way}-{size}"));
            let content = fs::read(&path).expect("its name was synced");
            let is_old = way == "in-place" && content == vec![1; size];
            assert!(is_old || content == vec![2; size], "{} has {} other bytes", path.display(), content.len());
        }
    }
    for n in 0..NEW_FILES {
        match fs::read(at.join(format!("late-{n}"))) {
            Ok(content) => assert!(content == vec![2; SIZES[0]], "late-{n} has {} bytes", content.len()),
            Err(error) => assert_eq!(error.kind(), ErrorKind::NotFound, "late-{n}"),
        }
    }
}

#[test]
fn closed_files_are_old_or_new_and_new_ones_whole_or_absent() {
    if !can_mount("host_death::closed_files_are_old_or_new_and_new_ones_whole_or_absent", &[]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    for (name, is_shared) in [("sole", false), ("shared", true)] {
        let other = is_shared.then(|| mount(&mut cluster).0);
        let (writer, at) = mount(&mut cluster);
        write(&at.join(name));
        for number in [writer].into_iter().chain(other) {
            cluster.mounted(number).kill().expect("killed");
        }
        cluster.admin(&["fence", "--volume", "main"]).expect("fenced");
    }
    let (reader, at) = mount(&mut cluster);
    check(&at.join("sole"));
    check(&at.join("shared"));
    cluster.mounted(reader).unmount().expect("unmounts");
}
