//! One host's writes do not undo or precede another host's changes of mode, time and size.

use holdfast_tests::command::must;
use holdfast_tests::{Cluster, Options, can_mount};
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);

/// A user outside the files' group changes them on one host, which clears set-group-id, while the other host closes them.
const CHMOD: &str = "
import multiprocessing, os, sys, time
a, b = sys.argv[1:]
changes = [lambda fd: os.write(fd, b'x'), lambda fd: os.ftruncate(fd, 1), lambda fd: os.posix_fallocate(fd, 0, 1)]
rounds, together = 90, multiprocessing.Barrier(2, timeout=60)
for n in range(rounds + len(changes)):
    open(f'{b}/f{n}', 'w').close()
    os.chmod(f'{b}/f{n}', 0o2666)
root = os.open(a, os.O_RDONLY)
if not (child := os.fork()):
    os.setgroups([]); os.setgid(1234); os.setuid(1234)
    for n in range(rounds + len(changes)):
        fd = os.open(f'f{n}', os.O_WRONLY, dir_fd=root)
        if n < rounds: together.wait(); together.wait()
        changes[n % len(changes)](fd)
        os.close(fd)
    os._exit(0)
for n in range(rounds):
    together.wait(); os.stat(f'{b}/f{n}'); together.wait()
    time.sleep(n % 10 / 10_000)
    os.chmod(f'{b}/f{n}', 0o600)
assert os.waitpid(child, 0)[1] == 0
modes = [oct(os.stat(f'{b}/f{n}').st_mode & 0o7777) for n in range(rounds + len(changes))]
assert modes == ['0o600'] * rounds + ['0o666'] * len(changes), modes
";

const TIMES: &str = "
import os, sys, time
hosts = sys.argv[1:]
for n, at in enumerate(hosts): os.mkdir(f'{at}/d{n}')
files = [os.open(f'{at}/d{n}/f', os.O_WRONLY | os.O_CREAT) for n, at in enumerate(hosts)]
last = 0
for turn in range(400):
    os.write(files[turn % 2], b'x')
    now = os.fstat(files[turn % 2]).st_mtime_ns
    assert now >= last, f'write {turn} is {last - now} ns older than the one before'
    last = now

# The writer closes the file after the other host has set its time.
both = [os.open(f'{at}/dated', os.O_WRONLY | os.O_CREAT) for at in hosts]
os.write(both[0], b'x' * 10000)
os.fsync(both[0])
os.utime(both[1], (1000, 1000))
os.close(both[0])
for _ in range(50):
    assert os.fstat(both[1]).st_mtime == 1000
    time.sleep(0.01)
";

const FALLOCATE: &str = "
import os, sys, threading, time
both = [os.open(f'{at}/f', os.O_RDWR | os.O_CREAT) for at in sys.argv[1:]]
os.write(both[0], b'x' * 4096)
for n in range(100):
    os.ftruncate(both[1], 4096)
    far = threading.Thread(target=os.posix_fallocate, args=(both[0], 64 << 20, 4096))
    far.start()
    time.sleep(n % 25 / 5000)
    os.ftruncate(both[1], 4096)
    far.join()
    found = os.fstat(both[1])
    assert (found.st_size, found.st_blocks) in [(4096, 8), ((64 << 20) + 4096, 16)], (n, found)
";

fn on_two_hosts(name: &str, program: &str) {
    if !can_mount(name, &["python3"]) {
        return;
    }
    let small = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let mut cluster = Cluster::start(&small).expect("a healthy cluster");
    let mounts = [cluster.mount().expect("mounted"), cluster.mount().expect("mounted")];
    let paths = mounts.map(|mount| cluster.mounted(mount).path().to_path_buf());
    must(Command::new("python3").args(["-I", "-c", program]).args(paths), LIMIT).expect("it holds");
}

#[test]
fn clearing_set_ids_does_not_undo_another_hosts_chmod() {
    on_two_hosts("attribute_races::clearing_set_ids_does_not_undo_another_hosts_chmod", CHMOD);
}

#[test]
fn a_far_fallocate_that_races_a_truncate_leaves_a_hole() {
    on_two_hosts("attribute_races::a_far_fallocate_that_races_a_truncate_leaves_a_hole", FALLOCATE);
}

#[test]
fn file_times_do_not_go_back_between_hosts() {
    on_two_hosts("attribute_races::file_times_do_not_go_back_between_hosts", TIMES);
}
