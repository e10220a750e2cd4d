//! Open policies: open(2) itself keeps unrelated programs from opening one file on two hosts.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use holdfast_tests::process::field;
use holdfast_tests::{Cluster, Options, Told, can_mount, metrics, note, until};
use rustix::fs::XattrFlags;

const LIMIT: Duration = Duration::from_secs(60);

/// Opens, reads, writes and closes one file on command.
const PROGRAM: &str = "
import errno, mmap, os, signal, sys
flags = {'r': os.O_RDONLY, 'w': os.O_RDWR, 't': os.O_RDWR | os.O_TRUNC}
held, maps = [], []
for line in sys.stdin:
    word, _, rest = line.strip().partition(' ')
    try:
        said = 'ok'
        if word == 'open': held.append(os.open(sys.argv[1], flags[rest]))
        elif word == 'close': os.close(held.pop())
        elif word == 'write': os.pwrite(held[-1], rest.encode(), 0); os.fsync(held[-1])
        elif word == 'read': said = os.pread(held[-1], 100, 0).decode()
        elif word == 'map': maps.append(mmap.mmap(held[-1], 0)); os.close(held.pop())
        elif word == 'unmap': maps.pop().close()
        elif word == 'dup': held.append(os.dup(held[-1]))
        elif word == 'fork':
            child = os.fork()
            if child == 0:
                # No process may be left to kill it.
                signal.alarm(120)
                signal.pause()
        elif word == 'reap': os.kill(child, signal.SIGKILL); os.waitpid(child, 0)
        elif word == 'truncate': os.truncate(sys.argv[1], int(rest))
    except OSError as e:
        said = errno.errorcode[e.errno]
    print(said, flush=True)
";

/// Sets an attribute, as `setfattr` does.
fn set(at: &Path, name: &str, value: &str) {
    rustix::fs::setxattr(at, name, value.as_bytes(), XattrFlags::empty()).expect("set");
}

fn get(at: &Path, name: &str) -> String {
    let mut value = [0; 100];
    let length = rustix::fs::getxattr(at, name, &mut value).expect("there is one");
    String::from_utf8(value[..length].to_vec()).expect("text")
}

/// Retries until the answer is not `EBUSY`: the cluster learns of a close only after the call has returned.
fn until_free(program: &mut Told, line: &str) -> String {
    until("the file is closed elsewhere", LIMIT, || match program.ask(line).as_str() {
        "EBUSY" => anyhow::bail!("EBUSY"),
        other => Ok(other.to_owned()),
    })
    .expect("closed")
}

/// Another host may link and unlink an open file. Under every name it is the same file, and stays with its holder.
fn names_are_not_the_file(holder: &mut Told, paths: &[PathBuf; 2]) {
    until("the file is closed elsewhere", LIMIT, || Ok(std::fs::write(&paths[0], "")?)).expect("emptied");
    assert_eq!(holder.ask("open w"), "ok");
    let link = paths[1].with_file_name("h");
    std::fs::hard_link(&paths[1], &link).expect("linked elsewhere");
    let mut other = Told::new(PROGRAM, &link);
    assert_eq!(other.ask("open w"), "EBUSY", "by its other name");
    std::fs::remove_file(&paths[1]).expect("removed elsewhere");
    assert_eq!((holder.ask("write kept"), holder.ask("read")), ("ok".into(), "kept".into()));
    assert_eq!(other.ask("open w"), "EBUSY", "by the name that is left");
    assert_eq!((holder.ask("close"), until_free(&mut other, "open w")), ("ok".into(), "ok".into()));
    assert_eq!((other.ask("read"), other.ask("close")), ("kept".into(), "ok".into()));
    std::fs::rename(link, &paths[1]).expect("renamed back");
}

/// A file stays open until its last descriptor is closed, in any process.
fn copies_of_a_descriptor_keep_it_open(holder: &mut Told, other: &mut Told) {
    assert_eq!(
        (until_free(holder, "open w"), holder.ask("dup"), holder.ask("close")),
        ("ok".into(), "ok".into(), "ok".into())
    );
    assert_eq!(other.ask("open w"), "EBUSY", "a duplicate descriptor is open");
    assert_eq!((holder.ask("fork"), holder.ask("close")), ("ok".into(), "ok".into()));
    assert_eq!(other.ask("open w"), "EBUSY", "a child holds a descriptor");
    assert_eq!((holder.ask("reap"), until_free(other, "open w")), ("ok".into(), "ok".into()));
    assert_eq!(other.ask("close"), "ok");
}

#[test]
fn opens_follow_the_directory_policy() {
    if !can_mount("opens_follow_the_directory_policy", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("cluster");
    let (first, second) = (cluster.mount().expect("mount"), cluster.mount().expect("mount"));
    let at = [first, second].map(|number| cluster.mounted(number).path().to_path_buf());
    for rule in ["exclusive", "single-writer"] {
        let folder = at[0].join(rule);
        std::fs::create_dir(&folder).expect("made");
        set(&folder, "holdfast.open", rule);
        let paths = at.clone().map(|at| at.join(rule).join("below/f"));
        std::fs::create_dir(folder.join("below")).expect("made");
        std::fs::write(&paths[0], "first").expect("written");
        assert_eq!(get(&paths[1], "holdfast.open"), rule, "the policy is inherited, and visible on all hosts");
        let (mut a, mut b) = (Told::new(PROGRAM, &paths[0]), Told::new(PROGRAM, &paths[1]));
        assert_eq!(a.ask("open w"), "ok");
        let mut beside = Told::new(PROGRAM, &paths[0]);
        assert_eq!(beside.ask("open w"), "ok", "programs on one host share the file");
        assert_eq!(beside.ask("close"), "ok");
        let begun = Instant::now();
        for how in ["open w", "open t", "truncate 0"] {
            assert_eq!(b.ask(how), "EBUSY", "{rule}: {how}");
        }
        note(&format!("{rule}: three refusals took {} ms", begun.elapsed().as_millis()));
        match rule {
            "exclusive" => assert_eq!(b.ask("open r"), "EBUSY"),
            _ => {
                assert_eq!((b.ask("open r"), b.ask("read")), ("ok".into(), "first".into()));
                assert_eq!(a.ask("write other"), "ok");
                assert_eq!((b.ask("read"), b.ask("close")), ("other".into(), "ok".into()));
            }
        }
        // The policy does not cover names: other hosts may rename or replace the file.
        std::fs::rename(&paths[1], paths[1].with_file_name("g")).expect("renamed elsewhere");
        std::fs::write(&paths[1], "second").expect("another file");
        assert_eq!(a.ask("read"), if rule == "exclusive" { "first" } else { "other" });
        std::fs::rename(paths[1].with_file_name("g"), &paths[1]).expect("renamed back");
        // The writer continues as a reader.
        assert_eq!((a.ask("open r"), a.ask("read").is_empty()), ("ok".into(), false));
        drop(beside);
        let mut a_reader = Told::new(PROGRAM, &paths[0]);
        assert_eq!(a_reader.ask("open r"), "ok");
        drop(a);
        if rule == "single-writer" {
            assert_eq!(until_free(&mut b, "open w"), "ok");
            assert_eq!(b.ask("close"), "ok");
        } else {
            assert_eq!(b.ask("open w"), "EBUSY", "one reader is left");
        }
        // Killing a program closes its files.
        drop(a_reader);
        assert_eq!(until_free(&mut b, "open w"), "ok");
        assert_eq!(b.ask("close"), "ok");
        // A mapping keeps its file open after the close.
        let mut mapper = Told::new(PROGRAM, &paths[0]);
        assert_eq!((until_free(&mut mapper, "open w"), mapper.ask("map")), ("ok".into(), "ok".into()));
        assert_eq!(b.ask("open w"), "EBUSY", "it is mapped");
        assert_eq!((mapper.ask("unmap"), until_free(&mut b, "open w")), ("ok".into(), "ok".into()));
        assert_eq!(b.ask("close"), "ok");
        copies_of_a_descriptor_keep_it_open(&mut mapper, &mut b);
        names_are_not_the_file(&mut mapper, &paths);
    }
    for number in [first, second] {
        cluster.mounted(number).unmount().expect("unmounts");
    }
}

#[test]
fn an_open_waits_until_its_timeout_or_a_fence() {
    if !can_mount("an_open_waits_until_its_timeout_or_a_fence", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("cluster");
    cluster.admin(&["volume", "open", "main", "--open", "exclusive"]).expect("set");
    let (first, second) = (cluster.mount().expect("mount"), cluster.mount().expect("mount"));
    let paths = [first, second].map(|number| cluster.mounted(number).path().join("f"));
    std::fs::write(&paths[0], "").expect("written");
    until("the policy is known", LIMIT, || {
        let rule = get(&paths[0], "holdfast.open");
        anyhow::ensure!(rule == "exclusive", "{rule}");
        Ok(())
    })
    .expect("known");
    let (mut a, mut b) = (Told::new(PROGRAM, &paths[0]), Told::new(PROGRAM, &paths[1]));
    assert_eq!((a.ask("open w"), a.ask("write first")), ("ok".into(), "ok".into()));
    set(&paths[0], "holdfast.open_wait", "50");
    b.begin("open w");
    assert!(b.answers.recv_timeout(Duration::from_secs(4)).is_err(), "it waits");
    assert_eq!(a.ask("close"), "ok");
    assert_eq!((b.answer(), b.ask("read"), b.ask("close")), ("ok".into(), "first".into(), "ok".into()));
    set(&paths[0], "holdfast.open_wait", "0");
    assert_eq!(until_free(&mut a, "open w"), "ok");
    assert_eq!(b.ask("open w"), "EBUSY", "its holder lives");
    // A silent host becomes a zombie.
    cluster.mounted(first).process().suspend().expect("stopped");
    let begun = Instant::now();
    b.begin("open w");
    assert_eq!(b.answer(), "ok", "its holder is fenced");
    note(&format!(
        "an exclusive file was taken over from a host that was stopped in {} ms",
        begun.elapsed().as_millis()
    ));
    assert_eq!((b.ask("read"), b.ask("write second")), ("first".into(), "ok".into()));
    cluster.mounted(first).process().signal(rustix::process::Signal::CONT).expect("goes on");
    let said = a.ask("write zombie");
    assert!(["EIO", "ESTALE"].contains(&said.as_str()), "{said}");
    assert_eq!(b.ask("read"), "second");
    assert_eq!(b.ask("close"), "ok");
    drop(a);
    cluster.mounted(second).unmount().expect("unmounts");
    let third = cluster.mount().expect("mount");
    assert_eq!(std::fs::read_to_string(cluster.mounted(third).path().join("f")).expect("read"), "second");
    cluster.mounted(third).unmount().expect("unmounts");
}

/// Maps a file, and answers each line with the value of that expression, or with its error.
const MAPPER: &str = "
import errno, mmap, os, sys
fd = os.open(sys.argv[1], os.O_RDWR)
pages = mmap.mmap(fd, 0)
for line in sys.stdin:
    try: print(eval(line), flush=True)
    except OSError as error: print(errno.errorcode[error.errno], flush=True)
";

#[test]
fn a_guarded_page_is_waited_for_and_a_refusal_names_the_file_and_its_holder() {
    if !can_mount("a_guarded_page_is_waited_for_and_a_refusal_names_the_file_and_its_holder", &["python3"]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("cluster");
    let (first, second) = (cluster.mount().expect("mount"), cluster.mount().expect("mount"));
    let at = [first, second].map(|number| cluster.mounted(number).path().to_path_buf());
    let [table, remote] = at.each_ref().map(|mount| mount.join("a\ntable"));
    std::fs::write(&table, "0").expect("written");
    set(&table, "holdfast.open_wait", "0");
    let [mut holder, mut other] = [&table, &remote].map(|path| Told::new(MAPPER, path));
    assert_eq!(holder.ask("pages.write(b'1')"), "1");
    assert_eq!(other.ask("os.pread(fd, 1, 0)"), "EBUSY");
    let line = until("the refusal is logged", LIMIT, || {
        let log = cluster.mounted(second).process().log();
        let line = log.lines().find(|line| line.contains("another host uses the file"));
        line.map(str::to_owned).ok_or_else(|| anyhow::anyhow!("{log}"))
    })
    .expect("logged");
    assert!(line.contains(r"/a\ntable") && line.contains(&format!("{} (session ", at[0].display())), "{line}");
    let address = field(cluster.mounted(second).ready_line(), "telemetry").expect("an address");
    let page = metrics::get(address, "/metrics").expect("metrics");
    assert_eq!(metrics::value(&page, "holdfast_client_open_refusals_total").expect("a value"), 1.0);
    set(&remote, "holdfast.open_wait", "50");
    other.begin("pages[:]");
    assert!(other.answers.recv_timeout(Duration::from_secs(1)).is_err(), "it waits");
    assert_eq!(holder.ask("pages.flush()"), "None");
    assert_eq!(other.answer(), "b'1'");
}
