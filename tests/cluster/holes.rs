//! Holes cost nothing in `du`, in `df` and against a volume's limit, and `fallocate` reserves what it covers.

use anyhow::ensure;
use holdfast_tests::command::{quote, shell};
use holdfast_tests::{Cluster, Options, can_mount, until};
use rustix::fs::{FallocateFlags as Flags, fallocate};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);
const MIB: u64 = 1 << 20;
const TIB: u64 = 1 << 40;
const VOLUME_BYTES: u64 = 16 * MIB;

fn du(path: &Path) -> u64 {
    std::fs::metadata(path).expect("stat").blocks() * 512
}

fn df(at: &Path) -> u64 {
    rustix::fs::statvfs(at).map(|shown| (shown.f_blocks - shown.f_bfree) * shown.f_frsize).expect("statvfs")
}

fn create(path: &Path) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(path).expect("opened")
}

fn store(file: &File, offset: u64, bytes: u64) -> Result<(), Option<Errno>> {
    let (written, synced) = (file.write_all_at(&vec![7; bytes as usize], offset), file.sync_all());
    written.and(synced).map_err(|error| Errno::from_io_error(&error))
}

fn limit(cluster: &Cluster, at: &Path, bytes: u64) {
    cluster.admin(&["volume", "limit", "main", "--bytes", &format!("{bytes} B")]).expect("set");
    until("the limit to hold", LIMIT, || {
        let shown = rustix::fs::statvfs(at)?;
        ensure!(shown.f_blocks * shown.f_frsize == bytes.max(df(at)), "{} blocks", shown.f_blocks);
        Ok(())
    })
    .expect("in time");
}

/// Each image is far larger than the volume.
fn thin_images_cost_what_they_hold(local: &Path, at: &Path) {
    let (image, copies) = (quote(local.join("image")), quote(at));
    let make = format!("head -c 4M /dev/urandom > {image} && truncate -s 900M {image} && echo end >> {image}");
    shell(&make, LIMIT).expect("made");
    let copy = format!("cp --sparse=always {image} {copies}/one && cp {copies}/one {copies}/two && sync {copies}/*");
    shell(&format!("{copy} && cmp -n 8M {image} {copies}/two"), LIMIT).expect("copied");
    assert_eq!([du(&at.join("one")), du(&at.join("two")), df(at) / 2], [4 * MIB + 4096; 3]);
    shell(&format!("rm {copies}/one {copies}/two"), LIMIT).expect("removed");
}

fn a_full_volume_takes_overwrites_and_what_was_reserved(cluster: &Cluster, at: &Path) {
    let (image, log) = (create(&at.join("image")), create(&at.join("log")));
    image.set_len(TIB).expect("a hole");
    assert_eq!(du(&at.join("image")), 0);
    assert_eq!(fallocate(&log, Flags::KEEP_SIZE, 0, VOLUME_BYTES + 1), Err(Errno::DQUOT));
    fallocate(&log, Flags::empty(), 0, MIB).expect("reserved");
    fallocate(&log, Flags::ZERO_RANGE, MIB, MIB).expect("reserved");
    fallocate(&log, Flags::KEEP_SIZE, 0, 4 * MIB).expect("reserved");
    assert_eq!((log.metadata().expect("stat").len(), du(&at.join("log")), df(at)), (2 * MIB, 4 * MIB, 4 * MIB));
    (0..12).for_each(|part| store(&image, part << 30, MIB).expect("it fits"));
    assert_eq!((store(&image, TIB / 2, 1), du(&at.join("image"))), (Err(Some(Errno::DQUOT)), 12 * MIB));
    limit(cluster, at, 12 * MIB);
    (0..4).for_each(|part| store(&log, part * MIB, MIB).expect("it was reserved"));
    store(&image, 1 << 30, MIB).expect("an overwrite");
    fallocate(&log, Flags::ZERO_RANGE | Flags::KEEP_SIZE, 0, 4 * MIB).expect("takes no new space");
    fallocate(&image, Flags::PUNCH_HOLE | Flags::KEEP_SIZE, 0, 6 << 30).expect("punched");
    assert_eq!((du(&at.join("image")), df(at)), (6 * MIB, 10 * MIB));
    store(&image, TIB / 2, 2 * MIB).expect("there is room again");
    drop((image, log));
    shell(&format!("rm {0}/image {0}/log", quote(at)), LIMIT).expect("removed");
}

/// Both hosts write the blocks of the first stripe.
fn two_hosts_fill_one_file(here: &Path, there: &Path) {
    create(&here.join("shared")).set_len(TIB).expect("a hole");
    let files = [create(&here.join("shared")), create(&there.join("shared"))];
    std::thread::scope(|threads| {
        for (host, file) in (0..).zip(&files) {
            let offsets = (0..20).flat_map(move |block| [block * 8192, (host + 1) * MIB + block * 8192]);
            threads.spawn(move || offsets.for_each(|offset| store(file, offset, 4096).expect("stored")));
        }
    });
    assert_eq!([du(&here.join("shared")), du(&there.join("shared")), df(here)], [60 * 4096; 3]);
    drop(files);
    std::fs::remove_file(here.join("shared")).expect("removed");
}

#[test]
fn only_blocks_in_use_count() {
    if !can_mount("holes::only_blocks_in_use_count", &["cp", "cmp"]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    for (options, hosts) in [("", 1), ("exclusive", 1), ("", 2)] {
        let numbers: Vec<usize> = (0..hosts).map(|_| cluster.mount_on("client", options).expect("mounted")).collect();
        let paths: Vec<_> = numbers.iter().map(|number| cluster.mounted(*number).path().to_path_buf()).collect();
        let at = &paths[0];
        let empty = |cluster: &Cluster| {
            until("the space to come back", LIMIT, || {
                limit(cluster, at, VOLUME_BYTES);
                ensure!(df(at) == 0, "{} bytes", df(at));
                Ok(())
            })
            .expect("in time");
        };
        empty(&cluster);
        thin_images_cost_what_they_hold(cluster.folder(), at);
        empty(&cluster);
        a_full_volume_takes_overwrites_and_what_was_reserved(&cluster, at);
        empty(&cluster);
        paths.get(1).into_iter().for_each(|there| two_hosts_fill_one_file(at, there));
        numbers.into_iter().for_each(|number| cluster.mounted(number).unmount().expect("unmounts"));
    }
    cluster.admin(&["fsck"]).expect("nothing is wrong");
}
