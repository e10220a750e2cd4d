//! What other hosts find after a mount's crash or pause is a state that the mount really had (P2).

use holdfast_tests::{Cluster, Options, can_mount};
use rustix::fs::{XattrFlags, fsetxattr, getxattr};
use rustix::process::Signal;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, fchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

/// With this option, no timer flushes anything during a test.
const NO_TIMER: &str = "writeback_delay=600s";
const TABLE_BYTES: usize = 8192;

/// A cluster with a mount that only reads.
struct Site {
    cluster: Cluster,
    reader: PathBuf,
}

/// A mount, and a new directory of its own.
struct Writer {
    mount: usize,
    name: String,
    at: PathBuf,
}

impl Site {
    fn start() -> Self {
        let options = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
        let mut cluster = Cluster::start(&options).expect("healthy");
        let reader = cluster.mount().expect("mounted");
        Self { reader: cluster.mounted(reader).path().to_path_buf(), cluster }
    }

    fn writer(&mut self, name: &str, option: &str) -> Writer {
        let quarantine = self.cluster.folder().join("quarantine");
        let options = format!("instance={name},generation=1,quarantine={},{option}", quarantine.display());
        let mount = self.cluster.mount_on("client", &options).expect("mounted");
        let at = self.cluster.mounted(mount).path().join(name);
        fs::create_dir(&at).expect("made");
        Writer { mount, name: name.into(), at }
    }

    /// Returns the writer's directory on the reader's mount.
    fn crash(&mut self, writer: &Writer) -> PathBuf {
        self.cluster.mounted(writer.mount).kill().expect("killed");
        self.cluster.admin(&["fence", "--instance", &writer.name]).expect("fenced");
        self.reader.join(&writer.name)
    }

    /// Crashes a writer while a job runs, once that has counted `enough` steps. The job ends at its first error.
    fn crash_amid(
        &mut self,
        writer: &Writer,
        enough: usize,
        job: impl FnOnce(&AtomicUsize) -> io::Result<()> + Send,
    ) -> PathBuf {
        let steps = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            let job = scope.spawn(|| job(&steps));
            // The longer pauses of `until` would let the job end.
            while steps.load(Ordering::Relaxed) < enough && !job.is_finished() {
                std::thread::sleep(Duration::from_millis(1));
            }
            let (done, seen) = (steps.load(Ordering::Relaxed), self.crash(writer));
            let result = job.join().expect("no panic");
            assert!(done >= enough, "the job has ended after {done} steps: {result:?}");
            seen
        })
    }
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

// ---- a private file ----

const ACL_NAME: &str = "system.posix_acl_access";

/// The owner may read and write, and user 33 may read.
fn acl() -> Vec<u8> {
    let entries: [(u16, u16, i32); 5] = [(1, 6, -1), (2, 4, 33), (4, 0, -1), (16, 4, -1), (32, 0, -1)];
    let bytes = |(tag, rights, id): (u16, u16, i32)| {
        [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    2_u32.to_le_bytes().into_iter().chain(entries.into_iter().flat_map(bytes)).collect()
}

fn xattr(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = [0; 100];
    getxattr(path, name, &mut value[..]).ok().map(|length| value[..length].to_vec())
}

/// Makes a new file private, and only then writes it.
fn issue_token(mut file: File, how: &str) -> io::Result<File> {
    fchown(&file, Some(1000), Some(100))?;
    if how != "plain" {
        fsetxattr(&file, "user.issued", b"today", XattrFlags::empty())?;
    }
    match how {
        "acl" => fsetxattr(&file, ACL_NAME, &acl(), XattrFlags::empty())?,
        _ => file.set_permissions(Permissions::from_mode(0o600))?,
    }
    file.write_all(b"secret")?;
    Ok(file)
}

/// Another thread's create comes between a token's create and its attributes, and that file is still open at the crash.
#[test]
fn a_secret_never_shows_without_the_attributes_that_were_set_before_it() {
    /// Long enough for a mount to store a closed file, and shorter than a create waits for its file's close.
    const BEFORE_CRASH: Duration = Duration::from_millis(200);
    if !can_mount("crash_order::a_secret_never_shows_without_the_attributes_that_were_set_before_it", &[]) {
        return;
    }
    let (mut site, mut exposed) = (Site::start(), Vec::new());
    for how in ["plain", "chmod", "acl"] {
        let writer = site.writer(how, "writeback_delay=1s");
        let create = |name: &str| File::create_new(writer.at.join(name)).expect("created");
        for name in ["first", "second"] {
            issue_token(create(name), how).and_then(|file| file.sync_all()).expect("synced");
        }
        let (token, other) = (create("token"), create("other"));
        issue_token(token, how).expect("written");
        std::thread::sleep(BEFORE_CRASH);
        let seen = site.crash(&writer);
        drop(other);

        let paths = fs::read_dir(seen).expect("listed").map(|entry| entry.expect("listed").path());
        let secrets: Vec<PathBuf> = paths.filter(|path| !fs::read(path).expect("read").is_empty()).collect();
        assert!(secrets.len() >= 2, "{how}: the first files were synced");
        let (mode, acl) = if how == "acl" { (0o640, Some(acl())) } else { (0o600, None) };
        let expected = (mode, 1000, 100, (how != "plain").then(|| b"today".to_vec()), acl);
        for path in secrets {
            let (file, tag) = (fs::metadata(&path).expect("there"), xattr(&path, "user.issued"));
            let found = (file.mode() & 0o777, file.uid(), file.gid(), tag, xattr(&path, ACL_NAME));
            if found != expected {
                exposed.push(format!("{}: {found:?}", path.display()));
            }
        }
    }
    assert!(exposed.is_empty(), "{exposed:#?}");
}

// ---- a marker ----

/// The offsets at which a job writes `NEW` into each table.
const PATCH: &[usize] = &[0, 6000];
const OVERWRITE: &[usize] = &[100];
const APPEND: &[usize] = &[TABLE_BYTES];
const NEW: &[u8] = b"new";
const TABLES: usize = 20;

fn table(at: &Path, number: usize) -> PathBuf {
    at.join(format!("table-{number}"))
}

fn old_time() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000)
}

/// Makes durable tables of zeros, with an old time.
fn make_tables(at: &Path, count: usize) {
    for number in 0..count {
        fs::write(table(at, number), [0; TABLE_BYTES]).expect("written");
        File::open(table(at, number)).and_then(|file| file.set_modified(old_time())).expect("set");
    }
    (0..count).try_for_each(|number| sync(&table(at, number))).expect("synced");
}

/// Returns the table, still open.
fn update(path: &Path, offsets: &[usize]) -> io::Result<File> {
    let file = OpenOptions::new().write(true).open(path)?;
    offsets.iter().try_for_each(|offset| file.write_all_at(NEW, *offset as u64))?;
    Ok(file)
}

fn updated(offsets: &[usize]) -> Vec<u8> {
    let mut content = vec![0; TABLE_BYTES];
    for offset in offsets {
        content.resize(content.len().max(offset + NEW.len()), 0);
        content[*offset..][..NEW.len()].copy_from_slice(NEW);
    }
    content
}

/// Updates and closes the tables, and then makes a marker. Returns once the reader has seen that.
fn run_job(site: &Site, writer: &Writer, offsets: &[usize], marker: &str) {
    let (signals, seen) = (writer.at.join("signals"), site.reader.join(&writer.name).join("signals/_SUCCESS"));
    let (done, draft) = (signals.join("_SUCCESS"), signals.join("draft"));
    fs::create_dir(&signals).expect("made");
    File::create(if marker == "chmod" { &done } else { &draft }).expect("made");
    make_tables(&writer.at, TABLES);
    for number in 0..TABLES {
        update(&table(&writer.at, number), offsets).expect("updated");
    }
    match marker {
        "create" => File::create(&done).map(drop),
        "mkdir" => fs::create_dir(&done),
        "symlink" => symlink("draft", &done),
        "link" => fs::hard_link(&draft, &done),
        _ => fs::set_permissions(&done, Permissions::from_mode(0o400)),
    }
    .expect("marked");
    let found = fs::symlink_metadata(seen).expect("the reader sees the marker");
    assert!(marker != "chmod" || found.mode() & 0o777 == 0o400, "the reader sees the mode");
}

fn old_tables(at: &Path, offsets: &[usize]) -> usize {
    (0..TABLES).filter(|number| fs::read(table(at, *number)).expect("read") != updated(offsets)).count()
}

#[test]
fn a_marker_shows_only_with_the_files_that_were_closed_before_it() {
    if !can_mount("crash_order::a_marker_shows_only_with_the_files_that_were_closed_before_it", &[]) {
        return;
    }
    let mut site = Site::start();
    let jobs = [("create", PATCH), ("mkdir", OVERWRITE), ("symlink", APPEND), ("link", PATCH), ("chmod", PATCH)];
    let old = jobs.map(|(marker, offsets)| {
        let writer = site.writer(marker, NO_TIMER);
        run_job(&site, &writer, offsets, marker);
        (marker, old_tables(&site.crash(&writer), offsets))
    });
    assert_eq!(old, jobs.map(|(marker, _)| (marker, 0)), "the old tables behind each kind of marker");
}

#[test]
fn a_paused_hosts_marker_shows_only_with_its_closed_files() {
    if !can_mount("crash_order::a_paused_hosts_marker_shows_only_with_its_closed_files", &[]) {
        return;
    }
    let mut site = Site::start();
    let writer = site.writer("job", NO_TIMER);
    run_job(&site, &writer, PATCH, "create");
    site.cluster.mounted(writer.mount).process().suspend().expect("paused");
    let old = old_tables(&site.reader.join("job"), PATCH);
    site.cluster.mounted(writer.mount).process().signal(Signal::CONT).expect("woken");
    assert_eq!(old, 0, "the old tables during the pause");
    sync(&writer.at).expect("a reader takes nothing from the paused host");
    assert_eq!(old_tables(&writer.at, PATCH), 0, "the old tables on the woken host");
}

// ---- times ----

#[test]
fn a_crash_moves_the_time_of_exactly_the_files_whose_bytes_have_changed() {
    /// The crash comes after two thirds of them, and the job never touches the last.
    const FILES: usize = 120;
    if !can_mount("crash_order::a_crash_moves_the_time_of_exactly_the_files_whose_bytes_have_changed", &[]) {
        return;
    }
    let mut site = Site::start();
    for (name, sync_every, option) in [("synced", 1, NO_TIMER), ("buffered", FILES, "writeback_delay=50ms")] {
        let writer = site.writer(name, option);
        make_tables(&writer.at, FILES);
        let seen = site.crash_amid(&writer, FILES * 2 / 3, |steps| {
            for number in 0..FILES - 1 {
                let file = update(&table(&writer.at, number), PATCH)?;
                if number % sync_every == 0 {
                    file.sync_data()?;
                }
                drop(file);
                steps.fetch_add(1, Ordering::Relaxed);
                // The job outlasts the write-back delay, so that flushes are in flight at any moment.
                std::thread::sleep(Duration::from_millis(2));
            }
            Ok(())
        });
        let mut changed = 0;
        for path in (0..FILES).map(|number| table(&seen, number)) {
            // `rsync` looks at the time before it reads anything.
            let is_later = fs::metadata(&path).and_then(|file| file.modified()).expect("there") != old_time();
            let content = fs::read(&path).expect("read");
            let is_new = content == updated(PATCH);
            assert!(is_new || content == [0; TABLE_BYTES], "{} is torn", path.display());
            assert_eq!(is_later, is_new, "{}: whether its time has moved, and its bytes have changed", path.display());
            changed += usize::from(is_new);
        }
        assert!((1..FILES).contains(&changed), "{name}: {changed} files have changed");
    }
}

#[test]
fn a_time_that_was_set_after_the_writes_survives_a_crash() {
    if !can_mount("crash_order::a_time_that_was_set_after_the_writes_survives_a_crash", &[]) {
        return;
    }
    let mut site = Site::start();
    let (writer, edits) = (site.writer("copy", NO_TIMER), [PATCH, APPEND, &[0, TABLE_BYTES]]);
    let set_time = old_time() + Duration::from_secs(1);
    make_tables(&writer.at, edits.len());
    let open = |(number, offsets): (usize, &&[usize])| {
        let file = update(&table(&writer.at, number), offsets)?;
        file.sync_data()?;
        file.set_modified(set_time)?;
        Ok(file)
    };
    // A close would commit the sizes, and leave nothing to recover.
    let files: Vec<File> = edits.iter().enumerate().map(open).collect::<io::Result<_>>().expect("updated");
    sync(&writer.at).expect("synced");
    let seen = site.crash(&writer);
    drop(files);
    for (number, offsets) in edits.iter().enumerate() {
        assert!(fs::read(table(&seen, number)).expect("read") == updated(offsets), "{offsets:?} were synced");
        assert_eq!(fs::metadata(table(&seen, number)).and_then(|file| file.modified()).expect("there"), set_time);
    }
}
