//! Backups of volumes as an operator makes them: to a real S3 server on loopback, and to a directory.

use anyhow::ensure;
use holdfast_client::{ClusterFile, RequestError, Snapshots};
use holdfast_tests::cluster::{free_address, temporary_folder};
use holdfast_tests::command::{Said, find, holdfast, quote, run, shell};
use holdfast_tests::mount::Wanted;
use holdfast_tests::process::Process;
use holdfast_tests::{Cluster, Janitor, Options, can_mount, note, skip, until};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(180);
const URL: &str = "s3://bucket/some/prefix";

/// Fills a volume with 24 MB, and with one of everything that a restore must bring back.
pub const FILL: &str = r#"
head -c 20M /dev/urandom > table
mkdir small tree tree/empty
head -c 3300000 /dev/urandom | split -b 3000 -a 3 - small/
truncate -s 1T sparse; echo middle | dd of=sparse bs=1 seek=5G conv=notrunc status=none
head -c 20000 /dev/zero > zeros; touch empty
echo linked > tree/first; ln tree/first second; ln -s 'no where' dangling
mkfifo fifo; ln fifo tree/fifo; mknod char c 1 3; mknod block b 7 300
echo odd > "$(printf 'not\377utf8\nline')"
chown 12:34 tree/first; chown -h 56:78 dangling; chown 9:10 . tree; chmod 6754 tree/first; chmod 3775 tree; chmod 750 .
setfattr -n user.binary -v 0x00ff00 tree/first; setfattr -n user.empty . ; setfattr -n user.long -v "$(seq 400)" empty; setfattr -h -n trusted.link -v 1 dangling
setfattr -n security.capability -v 0x0100000200200000000000000000000000000000 zeros
setfacl -m u:77:rw,m::r empty; setfacl -d -m g:88:rwx tree
setfattr -n holdfast.open -v exclusive tree; setfattr -n holdfast.open_wait -v 7 zeros; setfattr -n holdfast.open -v shared empty
touch -h -m -d '1969-07-20 20:17:40.123456789' dangling tree/empty; touch -a -d 2001-02-03 table
"#;

/// Changes 1 % of the table's pages and 1 % of the small files.
const CHANGE: &str = r#"
for page in $(seq 3 100 2559); do dd if=/dev/urandom of=table bs=8K seek=$page count=1 conv=notrunc status=none; done
for file in $(ls small | sed -n '0~100p'); do head -c 3000 /dev/urandom > small/$file; done
"#;

/// Prints all that a restore must bring back.
pub const DESCRIBE: &str = r#"
export LC_ALL=C
find . -printf '%p %y %m %U:%G %n %s %T@ %A@ %l\0' | sort -z | cat -v | sed 's/\^@/\n/g'
find . -type f ! -name sparse -print0 | sort -z | xargs -0 cat | md5sum
find . ! -path './small/*' -print0 | sort -z | xargs -0 getfattr -h -d -m - -e hex | cat -v
for name in holdfast.open holdfast.open_wait; do getfattr -n $name . tree tree/first zeros empty table; done
stat -c '%t:%T' char block; find . -samefile second | sort; dd if=sparse bs=1 skip=5G count=6 status=none
python3 -c 'import os; print([os.lseek(os.open(n, 0), a, w) for n, a, w in [("sparse", 0, 3), ("sparse", 5 << 30, 4), ("zeros", 0, 4)]])'
"#;

/// An S3 server on loopback, and the commands that use it.
struct Site {
    folder: PathBuf,
    endpoint: String,
    server: Process,
    janitor: Janitor,
}

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

impl Site {
    fn start(rclone: &Path) -> Self {
        let janitor = Janitor::start().expect("a janitor");
        let (folder, address) = (temporary_folder("s3", None, &janitor).expect("made"), free_address().expect("free"));
        std::fs::create_dir_all(folder.join("data/bucket")).expect("a bucket");
        let mut command = vec![rclone.display().to_string()];
        command.extend(words(&format!("serve s3 --config /dev/null --auth-key user,secret --addr {address}")));
        command.push(folder.join("data").display().to_string());
        let mut server = Process::new("s3", command, &folder.join("s3.log"), &janitor);
        server.start().expect("started");
        until("the S3 server", LIMIT, || Ok(std::net::TcpStream::connect(&address)?)).expect("listens");
        Self { folder, endpoint: format!("http://{address}"), server, janitor }
    }

    fn start_seaweedfs(weed: &Path) -> Self {
        let janitor = Janitor::start().expect("a janitor");
        let folder = temporary_folder("s3", None, &janitor).expect("made");
        let port = || free_address().expect("free").rsplit(':').next().expect("a port").to_owned();
        let ports = ["master", "volume", "filer", "s3"].map(|part| (part, port(), port()));
        let (weed, data) = (weed.display(), folder.display());
        let mut command = words(&format!(
            "env -i AWS_ACCESS_KEY_ID=user AWS_SECRET_ACCESS_KEY=secret {weed} server -dir={data} -ip=127.0.0.1 -s3 \
             -master.telemetry=false -master.volumeSizeLimitMB=64 -volume.max=32 -s3.port.iceberg=0"
        ));
        for (part, http, grpc) in &ports {
            command.extend([format!("-{part}.port={http}"), format!("-{part}.port.grpc={grpc}")]);
        }
        let mut server = Process::new("s3", command, &folder.join("s3.log"), &janitor);
        server.start().expect("started");
        let [(_, master, grpc), .., (_, s3, _)] = &ports;
        let address = format!("127.0.0.1:{s3}");
        until("the S3 server", LIMIT, || Ok(std::net::TcpStream::connect(&address)?)).expect("listens");
        let create =
            format!("echo s3.bucket.create -name bucket | env -i {weed} shell -master=127.0.0.1:{master}.{grpc}");
        shell(&create, LIMIT).expect("a bucket");
        Self { folder, endpoint: format!("http://{address}"), server, janitor }
    }

    /// `holdfast admin backup` in an environment of its own, so that it can reach only this server. `line` may begin
    /// with variables.
    fn command(&self, cluster: Option<&Cluster>, line: &str) -> Vec<String> {
        let (variables, arguments): (Vec<String>, Vec<String>) = words(line).into_iter().partition(|w| w.contains('='));
        let mut all = words("env -i AWS_ACCESS_KEY_ID=user AWS_SECRET_ACCESS_KEY=secret HOLDFAST_BACKUP_KEY=right");
        all.push(format!("AWS_ENDPOINT_URL={}", self.endpoint));
        all.extend(cluster.map(|cluster| format!("HOLDFAST_CLUSTER={}", cluster.file().display())));
        all.extend(variables);
        all.extend([holdfast().expect("built").display().to_string(), "admin".into(), "backup".into()]);
        all.extend(arguments);
        all
    }

    fn run(&self, cluster: Option<&Cluster>, line: &str) -> Said {
        let all = self.command(cluster, line);
        run(Command::new(&all[0]).args(&all[1..]).current_dir(&self.folder), LIMIT).expect(line)
    }

    fn json(&self, cluster: Option<&Cluster>, line: &str) -> Value {
        let said = self.run(cluster, &format!("{line} --json"));
        assert!(said.success && !said.stderr.contains("WARN"), "{line}: {said:?}");
        serde_json::from_str(&said.stdout).expect("JSON")
    }

    fn refused(&self, cluster: Option<&Cluster>, line: &str, cause: &str) {
        let said = self.run(cluster, line);
        assert!(!said.success && format!("{}{}", said.stdout, said.stderr).contains(cause), "{line}: {said:?}");
    }

    /// Starts a command, and kills it once `is_under_way` holds.
    fn kill(&self, cluster: &Cluster, line: &str, is_under_way: impl Fn() -> bool) {
        let (command, log) = (self.command(Some(cluster), line), self.folder.join("killed.log"));
        let mut process = Process::new("backup", command, &log, &self.janitor);
        process.start().expect("started");
        let ended = until(line, LIMIT, || {
            ensure!(is_under_way() || !process.is_running());
            Ok(!process.is_running())
        });
        assert!(!ended.expect("under way"), "{}", process.log());
        process.kill().expect("killed");
    }

    /// The packs in the server's own folder, smallest first.
    fn packs(&self) -> Vec<(u64, PathBuf)> {
        let entries = std::fs::read_dir(self.folder.join("data/bucket/some/prefix/packs")).into_iter().flatten();
        let mut all: Vec<_> =
            entries.flatten().filter_map(|file| Some((file.metadata().ok()?.len(), file.path()))).collect();
        all.sort();
        all
    }

    fn stored(&self) -> u64 {
        self.packs().iter().map(|(bytes, _)| bytes).sum()
    }
}

fn small_cluster() -> Cluster {
    let options = Options { metadata: 1, storage: 1, replicas: 1, groups: Some(4), ..Options::default() };
    Cluster::start(&options).expect("healthy")
}

/// Runs a script in a new mount of a volume.
fn within(cluster: &mut Cluster, volume: &str, script: &str) -> String {
    let number =
        cluster.prepare_mount_of(&Wanted { volume, options: "noatime", ..Wanted::default() }).expect("prepared");
    let mount = cluster.mounted(number);
    mount.restart().expect("mounted");
    let said = shell(&format!("cd {}\n{script}", quote(mount.path())), LIMIT).expect(script);
    mount.unmount().expect("unmounts");
    said
}

pub fn assert_equal(expected: &str, found: &str) {
    assert_eq!(expected.lines().zip(found.lines()).find(|(a, b)| a != b), None);
    assert_eq!(expected.len(), found.len());
}

fn admin(cluster: &Cluster, line: &str) -> Value {
    let words: Vec<&str> = line.split(' ').chain(["--json"]).collect();
    serde_json::from_str(&cluster.admin(&words).expect(line)).expect("JSON")
}

fn volumes(cluster: &Cluster) -> Vec<String> {
    cluster.admin(&["volume", "list"]).expect("listed").lines().map(str::to_owned).collect()
}

fn with_snapshots<T>(cluster: &Cluster, ask: impl AsyncFnOnce(Snapshots<'_>) -> Result<T, RequestError>) -> T {
    let mut file = ClusterFile::load(&cluster.file()).expect("a cluster file");
    let admin = cluster.folder().join("cluster/admin");
    (file.tls.certificate, file.tls.key) = (admin.join("cert.pem"), admin.join("key.pem"));
    let asked = async { ask(Snapshots::of(&holdfast_client::Cluster::connect(&file)?, LIMIT)).await };
    tokio::runtime::Runtime::new().expect("a runtime").block_on(asked).expect("answered")
}

fn snapshot_count(cluster: &Cluster) -> usize {
    with_snapshots(cluster, async |all| all.list(None).await).len()
}

fn number(value: &Value, field: &str) -> u64 {
    value[field].as_u64().expect(field)
}

#[test]
fn a_volume_comes_back_from_s3_after_the_loss_of_its_cluster() {
    let name = "volume_backup::a_volume_comes_back_from_s3_after_the_loss_of_its_cluster";
    let Some(rclone) = std::env::var_os("HOLDFAST_TEST_RCLONE").map(PathBuf::from).or_else(|| find("rclone")) else {
        return skip(name, "rclone is not installed");
    };
    if !can_mount(name, &["setfacl", "setfattr", "python3"]) {
        return;
    }
    let (mut site, mut cluster) = (Site::start(&rclone), small_cluster());
    // Each small file then fills a pack of the least size.
    within(&mut cluster, "main", &FILL.replace("3300000", "4510000").replace("-b 3000", "-b 4100"));
    admin(&cluster, "volume limit main --bytes 2T --inodes 5000");
    admin(&cluster, "volume open main --open single-writer");
    let first = survives_a_kill(&site, &cluster);
    refuses_wrong_keys(&site, &cluster);

    within(&mut cluster, "main", CHANGE);
    let (before, second) = (site.stored(), site.json(Some(&cluster), &format!("create main {URL}")));
    let (sent, received, bytes) = (number(&second, "bytes_sent"), number(&second, "bytes_received"), before);
    note(&format!("a backup after a change of 1 % of {bytes} bytes sent {sent} and received {received}"));
    assert!((sent + received) * 100 < bytes * 3 && site.stored() - before <= sent, "{second}");
    assert_eq!(number(&second, "bytes_read"), (20 << 20) + 11 * 3000, "only the changed files are read");
    let pruned = site.json(None, &format!("prune {URL} --keep-last 1"));
    assert!(pruned["removed"] == json!([first]) && number(&pruned, "bytes_freed") > 30_000, "{pruned}");
    repairs_damage(&site, &cluster);
    let expected = within(&mut cluster, "main", DESCRIBE);
    drop(cluster);

    let mut cluster = small_cluster();
    site.refused(Some(&cluster), &format!("restore {URL}"), "never overwrites");
    site.kill(&cluster, &format!("restore {URL} --as db"), || volumes(&cluster).len() > 1);
    assert!(matches!(&volumes(&cluster)[..], [_, new] if new.starts_with("db.incomplete-restore-")));
    site.json(Some(&cluster), &format!("restore {URL} main --as db"));
    assert_eq!((volumes(&cluster), snapshot_count(&cluster)), (words("main db"), 0));
    for server in ["metadata-1", "storage-1"] {
        cluster.restart(server).expect("restarted");
    }
    assert_equal(&expected, &within(&mut cluster, "db", DESCRIBE));
    let info = admin(&cluster, "volume info db");
    assert_eq!((&info["inodes_limit"], &info["open"]), (&json!(5000), &json!("single-writer")));
    site.server.kill().expect("killed");
    site.refused(None, &format!("list {URL}"), "check the endpoint");
}

#[test]
fn a_volume_comes_back_from_seaweedfs() {
    let name = "volume_backup::a_volume_comes_back_from_seaweedfs";
    if !holdfast_tests::report::long() {
        return skip(name, "HOLDFAST_TEST_LONG=1 runs it");
    }
    let Some(weed) = std::env::var_os("HOLDFAST_TEST_SEAWEEDFS").map(PathBuf::from).or_else(|| find("weed")) else {
        return skip("SeaweedFS", "it is not installed");
    };
    if !can_mount(name, &[]) {
        return;
    }
    let (site, cluster) = (Site::start_seaweedfs(&weed), small_cluster());
    let local = |script: &str| shell(&format!("cd {}\n{script}", quote(&site.folder)), LIMIT).expect(script);
    local("mkdir tree; head -c 3300000 /dev/urandom | split -b 3000 -a 3 - tree/");
    for volume in ["first", "second"] {
        admin(&cluster, &format!("volume import {volume} {}/tree", site.folder.display()));
        site.json(Some(&cluster), &format!("create {volume} {URL} --pack-size 4KiB"));
        local("[ -e tree/new ] || { rm tree/aa?; echo new > tree/new; }");
    }
    let first = site.json(None, &format!("list {URL}"))[0]["id"].as_str().expect("an id").to_owned();
    assert!(number(&site.json(None, &format!("prune {URL} {first}")), "bytes_freed") > 60_000);
    assert_eq!(site.json(None, &format!("verify {URL}"))["damaged_objects"], json!([]));
    site.json(None, &format!("extract {URL} second / --to copy"));
    local("diff -r tree copy");
    site.refused(None, &format!("AWS_SECRET_ACCESS_KEY=wrong list {URL}"), "refuses the S3 credentials");
}

/// Kills a backup of more than 1,000 objects half-way, and runs it again. Returns the backup's id.
fn survives_a_kill(site: &Site, cluster: &Cluster) -> Value {
    let create = format!("create main {URL} --pack-size 4KiB");
    site.kill(cluster, &create, || site.packs().len() > 500);
    assert_eq!(site.json(None, &format!("list {URL}")), json!([]));
    assert_eq!(site.json(None, &format!("prune {URL}"))["bytes_freed"], 0, "it may be running");
    let (arrived, created) = (site.stored(), site.json(Some(cluster), &create));
    assert!(site.packs().len() > 1100 && number(&created, "bytes_sent") < site.stored() - arrived / 2, "{created}");
    assert_eq!(snapshot_count(cluster), 0, "both temporary snapshots are gone");
    created["id"].clone()
}

fn refuses_wrong_keys(site: &Site, cluster: &Cluster) {
    for (variable, cause) in [
        ("AWS_SECRET_ACCESS_KEY=wrong", "refuses the S3 credentials"),
        ("AWS_ACCESS_KEY_ID=wrong", "refuses the S3 credentials"),
        ("HOLDFAST_BACKUP_KEY=wrong", "wrong encryption key"),
        ("HOLDFAST_BACKUP_KEY=", "HOLDFAST_BACKUP_KEY must hold"),
    ] {
        site.refused(Some(cluster), &format!("{variable} create main {URL}"), cause);
    }
    for (name, key) in [("first", "\u{feff}right\r\n"), ("second", "another")] {
        std::fs::write(site.folder.join(name), key).expect("written");
    }
    site.json(None, &format!("change-key {URL} --new-key-file second"));
    site.refused(None, &format!("list {URL}"), "key was changed");
    site.json(None, &format!("change-key {URL} --key-file second --new-key-file first"));
    site.refused(None, "list s3://other", "create the bucket");
    site.refused(None, "list s3://bucket/typo", "there are no backups at s3://bucket/typo");
}

fn repairs_damage(site: &Site, cluster: &Cluster) {
    let (_, pack) = site.packs().pop().expect("a pack of the table");
    let mut bytes = std::fs::read(&pack).expect("read");
    bytes[70_000] ^= 1;
    std::os::unix::fs::FileExt::write_all_at(
        &std::fs::File::options().write(true).open(pack).expect("open"),
        &bytes,
        0,
    )
    .expect("written");
    site.refused(None, &format!("verify {URL}"), "That affects 1 file.\n  /table\n");
    site.refused(Some(cluster), &format!("restore {URL} --as copy"), "is damaged, which affects \"/table\"");
    assert_eq!(volumes(cluster), ["main"]);
    site.json(Some(cluster), &format!("create main {URL}"));
    site.json(None, &format!("prune {URL} --keep-last 1"));
    assert_eq!(site.json(None, &format!("verify {URL}"))["damaged_objects"], json!([]));
}

#[test]
fn a_directory_holds_backups_across_a_rollback_and_a_reused_name() {
    if !can_mount("volume_backup::a_directory_holds_backups_across_a_rollback_and_a_reused_name", &[]) {
        return;
    }
    let mut cluster = small_cluster();
    let url = cluster.folder().join("backups").display().to_string();
    let mut backups = Vec::new();
    // Each state has the same inode number, size and modification time.
    let write = |text: &str| format!("printf {text} | dd of=file conv=notrunc status=none; touch -d 2001-02-03 file");
    let mut back_up = |cluster: &Cluster, source: &str, text: &'static str| {
        let created = admin(cluster, &format!("backup create {source} file://{url}"));
        backups.push((created["id"].as_str().expect("an id").to_owned(), text));
        number(&created, "bytes_read")
    };
    within(&mut cluster, "main", &write("one"));
    let first = with_snapshots(&cluster, async |all| all.create("main", "first", Default::default()).await);
    within(&mut cluster, "main", &write("two"));
    assert_eq!([back_up(&cluster, "main", "two"), back_up(&cluster, "main", "two")], [3, 0]);
    back_up(&cluster, "main@first", "one");
    with_snapshots(&cluster, async |all| all.roll_back(&first).await);
    back_up(&cluster, "main", "one");
    admin(&cluster, "volume delete main");
    admin(&cluster, "volume create main");
    within(&mut cluster, "main", &write("new"));
    back_up(&cluster, "main", "new");
    for (id, text) in backups.into_iter().skip(1) {
        admin(&cluster, &format!("backup restore {url} {} --as {id}", &id[..8]));
        assert_eq!(within(&mut cluster, &id, "cat file"), text);
    }
    let removed =
        |rules: &str| admin(&cluster, &format!("backup prune {url} {rules}"))["removed"].as_array().map(Vec::len);
    assert_eq!(removed("--keep-last 1 --volume main"), Some(0), "the name means the live volume");
    assert_eq!(removed("--keep-last 2"), Some(2), "the deleted volume keeps its own two");
    admin(&cluster, "volume delete main");
    let refusal = format!("{:#}", cluster.admin(&["backup", "restore", &url, "main"]).expect_err("in doubt"));
    let key = admin(&cluster, &format!("backup list {url}"))[0]["volume_id"].as_str().expect("a key").to_owned();
    assert!(refusal.contains("several volumes") && refusal.contains(&key), "{refusal}");
    assert_eq!(admin(&cluster, &format!("backup restore {url} {key}"))["backup"]["volume_id"], key);
    assert_eq!(admin(&cluster, &format!("backup verify {url}"))["damaged"], json!([]));
}

#[test]
fn a_tree_stays_the_same_through_an_extraction_and_an_import() {
    let name = "volume_backup::a_tree_stays_the_same_through_an_extraction_and_an_import";
    if !can_mount(name, &["setfacl", "setfattr", "python3"]) {
        return;
    }
    let mut cluster = small_cluster();
    let folder = cluster.folder().display().to_string();
    // Fewer bytes, and only what a local directory can hold.
    let local = |script: &str| {
        let lines = script.lines().filter(|line| !line.contains("holdfast.open"));
        lines.collect::<Vec<_>>().join("\n").replace("20M", "2M").replace("3300000", "30000")
    };
    within(&mut cluster, "main", &local(FILL));
    admin(&cluster, "snapshot create main@first");
    admin(&cluster, &format!("backup create main@first {folder}/backups"));
    let expected = within(&mut cluster, "main", &local(DESCRIBE));
    for (copy, from) in
        [("a", format!("backup extract {folder}/backups main")), ("b", "snapshot extract main@first".into())]
    {
        assert_eq!(admin(&cluster, &format!("{from} / --to {folder}/{copy}"))["attributes_omitted"], 0);
        admin(&cluster, &format!("volume import {copy} {folder}/{copy}"));
        assert_equal(&expected, &within(&mut cluster, copy, &local(DESCRIBE)));

        let one = format!("{} admin --cluster {} {from}", quote(holdfast().expect("built")), quote(cluster.file()));
        let script = format!(
            "{one} tree/first --to {copy} >&2; cat {copy}; stat -c '%a %u %h' {copy}
            {one} table --to {copy} 2>&1 | grep -c 'never overwritten' || true
            {one} absent --to new 2>&1 | grep -c 'has no' || true
            ls -A | grep -c -e incomplete -e new || true"
        );
        assert_eq!(within(&mut cluster, "main", &script), "linked\n6754 12 1\n1\n1\n0\n");
    }
    for (name, directory, cause) in [("main", "a", "exists"), ("c", "absent", "cannot read the directory")] {
        let refusal = cluster.admin(&["volume", "import", name, &format!("{folder}/{directory}")]).expect_err(cause);
        assert!(format!("{refusal:#}").contains(cause), "{refusal:#}");
    }
    assert_eq!(volumes(&cluster), words("main a b"));
}

#[test]
fn a_backup_reads_only_the_changed_chunks_and_misses_no_change() {
    if !can_mount("volume_backup::a_backup_reads_only_the_changed_chunks_and_misses_no_change", &["python3"]) {
        return;
    }
    let mut cluster = small_cluster();
    let folder = cluster.folder().display().to_string();
    // Such blocks all have the same CRC.
    let self_checked = "python3 -c 'import os, zlib; data = os.urandom(4092)
os.pwrite(os.open(\"table\", os.O_WRONLY), data + zlib.crc32(data).to_bytes(4, \"little\"), 5 << 20)'";
    let steps = [
        ("head -c 9M /dev/zero > table", 9 << 20),
        (self_checked, 4 << 20),
        (self_checked, 4 << 20),
        ("chmod 600 table", 0),
        ("printf more >> table", (1 << 20) + 4),
        ("truncate -s 3M table; truncate -s 5M table", 3 << 20),
    ];
    for (number, (script, read)) in steps.into_iter().enumerate() {
        let expected = within(&mut cluster, "main", &format!("{script}\nmd5sum < table"));
        let created = admin(&cluster, &format!("backup create main {folder}/backups"));
        admin(&cluster, &format!("backup extract {folder}/backups main table --to {folder}/{number}"));
        assert_eq!(shell(&format!("md5sum < {folder}/{number}"), LIMIT).expect("read"), expected, "{script}");
        assert_eq!(created["bytes_read"], read, "{script}");
    }
}
