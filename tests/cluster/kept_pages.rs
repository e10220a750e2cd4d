//! The kernel's page cache when all of a mount's leases end: unchanged files stay, and changed ones do not.

use anyhow::{Result, ensure};
use holdfast_tests::{Cluster, Options, Told, can_mount, until};
use rustix::process::Signal;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);
const FILE_BYTES: usize = 1 << 20;

/// Keeps a file open and mapped. Reads it in the way that a line names, and prints its start.
const HOLDER: &str = "
import mmap, os, sys
file = os.open(sys.argv[1], os.O_RDONLY)
mapped, (out, into) = mmap.mmap(file, 0, prot=mmap.PROT_READ), os.pipe()
def sent():
    os.fstat(file)
    return os.read(out, os.sendfile(into, file, 0, 3))
ways = {'read': lambda: os.pread(file, len(mapped), 0), 'mapped': lambda: mapped[:], 'sent': sent}
for line in sys.stdin:
    print(ways[line.strip()]()[:3].decode(), flush=True)
";
const WAYS: [&str; 3] = ["read", "sent", "mapped"];

/// A cluster, and the mount that caches.
struct Reader {
    cluster: Cluster,
    mount: usize,
}

impl Reader {
    /// The bytes that the worker has written so far. They include all that the kernel has fetched.
    fn bytes_served(&mut self) -> usize {
        let worker = self.cluster.mounted(self.mount).process().worker().expect("it runs");
        let counts = std::fs::read_to_string(format!("/proc/{worker}/io")).expect("its counters");
        counts.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok()).expect("a number")
    }

    /// The bytes that the kernel fetches during `read`, with the few of other replies.
    fn bytes_fetched(&mut self, read: impl FnOnce()) -> usize {
        let before = self.bytes_served();
        read();
        self.bytes_served() - before
    }
}

fn start_of(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).expect("read")[..3]).into_owned()
}

/// Changes a file, but neither its size nor its mtime, which are all that the kernel compares.
fn overwrite(path: &Path, text: &str) -> Result<()> {
    let file = File::options().write(true).open(path)?;
    let mtime = file.metadata()?.modified()?;
    file.write_all_at(text.as_bytes(), 0)?;
    Ok(file.set_modified(mtime)?)
}

#[test]
fn only_changed_files_are_fetched_again_after_the_leases_end() -> Result<()> {
    if !can_mount("kept_pages::only_changed_files_are_fetched_again_after_the_leases_end", &["python3"]) {
        return Ok(());
    }
    let mut cluster = Cluster::start(&Options::default())?;
    let mount = cluster.mount()?;
    let here = cluster.mounted(mount).path().to_owned();
    let mut reader = Reader { cluster, mount };
    for name in ["closed", "held", "changed"].into_iter().chain(WAYS) {
        let file = File::create(here.join(name))?;
        file.write_all_at(&vec![b'a'; FILE_BYTES], 0)?;
        file.sync_all()?;
        assert_eq!(start_of(&here.join(name)), "aaa");
    }
    let mut held = Told::new(HOLDER, &here.join("held"));
    let mut holders = WAYS.map(|way| Told::new(HOLDER, &here.join(way)));
    for holder in holders.iter_mut().chain([&mut held]) {
        assert_eq!(holder.ask("mapped"), "aaa");
    }
    let mut expect_kept = |reader: &mut Reader, event: &str| {
        let fetched = reader.bytes_fetched(|| {
            assert_eq!(start_of(&here.join("closed")), "aaa");
            assert_eq!(WAYS.map(|way| held.ask(way)), ["aaa"; 3]);
        });
        assert!(fetched < FILE_BYTES / 8, "{fetched} bytes were fetched after {event}");
    };

    let second = reader.cluster.mount()?;
    let there = reader.cluster.mounted(second).path().to_owned();
    overwrite(&there.join("changed"), "bbb")?;
    expect_kept(&mut reader, "a second mount");
    let fetched = reader.bytes_fetched(|| assert_eq!(start_of(&here.join("changed")), "bbb"));
    assert!(fetched >= FILE_BYTES, "the count misses the kernel's reads: {fetched} bytes");

    let leader = reader.cluster.leader_of(1)?;
    reader.cluster.server(&leader)?.terminate(LIMIT)?;
    // A change waits until the reader follows the new leader.
    std::fs::create_dir(there.join("directory"))?;
    expect_kept(&mut reader, "a change of the leader");

    // The first overwrite waits until the reader's leases have lapsed.
    assert_eq!(start_of(&here.join("changed")), "bbb");
    reader.cluster.mounted(mount).process().suspend()?;
    let written = WAYS.into_iter().chain(["changed"]).try_for_each(|name| overwrite(&there.join(name), "ccc"));
    reader.cluster.mounted(mount).process().signal(Signal::CONT)?;
    written?;
    let [read, sent, mapped] = &mut holders;
    assert_eq!([read.ask("read"), sent.ask("sent"), start_of(&here.join("changed"))], ["ccc"; 3]);
    until("the mapping follows", LIMIT, || {
        ensure!(mapped.ask("mapped") == "ccc", "it shows the old bytes");
        Ok(())
    })?;
    // Read-ahead of the changed files must not count below.
    for holder in &mut holders {
        assert_eq!(holder.ask("read"), "ccc");
    }
    expect_kept(&mut reader, "a lapse");

    reader.cluster.mounted(second).unmount()?;
    until("the reader has the volume lease", LIMIT, || {
        ensure!(reader.cluster.mounted(mount).process().log().contains("volume lease granted"), "not yet");
        Ok(())
    })?;
    expect_kept(&mut reader, "the second mount has left");
    Ok(())
}
