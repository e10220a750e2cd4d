//! `.snapshots`, used with ordinary programs. The oracle compares its contents with ext4.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use holdfast_tests::command::run;
use holdfast_tests::mount::Mount;
use holdfast_tests::{Cluster, can_mount, until};
use rustix::process::{Pid, Signal, kill_process};

use crate::handles::{mount, small_cluster};

const LIMIT: Duration = Duration::from_secs(120);
/// `user` runs a command without privileges. `fails TEXT COMMAND...` expects an error with that text.
const PRELUDE: &str = r#"
user() { setpriv --reuid=1000 --regid=1000 --clear-groups "$@"; }
fails() { local text=$1 said; shift; if said=$("$@" 2>&1); then return 1; fi; [[ $said == *"$text"* ]] || { echo "$said" >&2; return 1; }; }
is() { [ "$1" = "$2" ]; }
"#;

fn try_script(mount: &Mount, script: &str) -> anyhow::Result<()> {
    let mut command = Command::new("bash");
    command.args(["-euxo", "pipefail", "-c", &format!("{PRELUDE}{script}")]).env("LC_ALL", "C");
    let said = run(command.current_dir(mount.path()), LIMIT)?;
    anyhow::ensure!(said.success, "{}{}", said.stdout, said.stderr);
    Ok(())
}

/// Runs a script at a mount's root. Every command must succeed.
fn script(mount: &Mount, script: &str) {
    try_script(mount, script).unwrap_or_else(|error| panic!("{error}"));
}

/// For what the kernel may cache for a second.
fn soon(mount: &Mount, script: &str) {
    until(script, LIMIT, || try_script(mount, script)).expect("in time");
}

fn admin(cluster: &Cluster, line: &str) -> String {
    cluster.admin(&line.split(' ').collect::<Vec<_>>()).expect(line)
}

fn start(test: &str) -> Option<Cluster> {
    can_mount(&format!("browsing::{test}"), &["python3", "rsync", "setfacl", "setpriv", "flock"]).then(|| {
        let cluster = small_cluster();
        admin(&cluster, "volume create db --browse-snapshots");
        cluster
    })
}

fn mount_db(cluster: &Cluster, name: &str, options: &str) -> Mount {
    mount(cluster, &cluster.file(), name, "db", options)
}

fn browsers(cluster: &Cluster) -> usize {
    admin(cluster, "sessions").matches("/.snapshots/").count()
}

fn read_at(file: &File, offset: u64) -> std::io::Result<[u8; 4]> {
    let mut bytes = [0; 4];
    file.read_exact_at(&mut bytes, offset).map(|()| bytes)
}

#[test]
fn a_user_gets_a_folder_back_and_can_change_nothing() {
    let Some(cluster) = start("a_user_gets_a_folder_back_and_can_change_nothing") else { return };
    let db = mount_db(&cluster, "db", "exclusive,writeback_cache");
    script(
        &db,
        "
        chown 1000 .; user mkdir -p reports/old; head -c 3000000 /dev/urandom | user tee reports/big >/dev/null
        user ln reports/big reports/same; user ln -s big reports/link; user cp /bin/true reports/program
        user truncate -s 1G reports/old/sparse; user touch -d 2001-01-01 reports/big; sha256sum <reports/big >sum
        echo secret >private; chmod 600 private; cp -p private granted; setfacl -m u:1000:r granted
        is \"$(ls -A .snapshots)\" ''",
    );
    admin(&cluster, "snapshot create db monday");
    script(
        &db,
        r#"
        old=.snapshots/monday
        [ "$(stat -c %i reports/big)" != "$(stat -c %i $old/reports/big)" ]
        python3 -c 'if True:
            import os
            tops = [".snapshots", *(top for top, _, _ in os.walk(".snapshots/monday"))]
            numbers = [(entry.inode(), os.lstat(entry).st_ino) for top in tops for entry in os.scandir(top)]
            assert all(listed == seen < 2**53 for listed, seen in numbers) and os.stat(tops[0]).st_ino < 2**53, numbers
            assert len(set(numbers)) == len(numbers) - 1, "only big and same are one file"'
        user rm -r reports; chmod 644 private; setfacl -b granted
        user cp -a $old/reports .
        is "$(sha256sum <reports/big)" "$(cat sum)"
        is "$(stat -c '%u %h %Y' reports/big)" "1000 2 $(date -d 2001-01-01 +%s)"
        is "$(readlink reports/link) $(stat -c %b reports/old/sparse)" "big 0"
        fails 'Permission denied' user cat $old/private; is "$(user cat $old/granted)" secret
        user $old/reports/program; flock $old/sum true
        is "$(cd $old/reports/old && /bin/pwd && cd -P ../../.. && /bin/pwd && stat -c %i ..)" \
            "$(printf '%s\n' "$PWD/$old/reports/old" "$PWD/.snapshots" "$(stat -c %i .)")"
        python3 -c 'if True:
            import fcntl, mmap, os
            old, new = open(".snapshots/monday/reports/big", "rb"), open("copy", "w+b")
            fcntl.lockf(old, fcntl.LOCK_SH)
            while os.copy_file_range(old.fileno(), new.fileno(), 1 << 30): pass
            new.seek(0)
            assert mmap.mmap(old.fileno(), 0, prot=mmap.PROT_READ)[:] == new.read() == open("reports/big", "rb").read()'
        for change in "touch $old/sum" "touch $old/new" "tee -a $old/sum" "truncate -s 0 $old/sum" "rm $old/sum" \
            "chmod 0 $old/sum" "mkdir $old/new" "mkdir .snapshots/new" "rmdir $old" "rmdir .snapshots" "ln -s a $old/b" \
            "mv $old/sum moved" "mv sum $old/moved" "mv .snapshots moved" "ln sum $old/link" "setfacl -m u:1:r $old/sum" \
            "rm -r $old/reports"; do
            fails 'Read-only file system' $change </dev/null
        done
        for change in "touch $old/reports/new" "tee -a $old/reports/big" "rm -f $old/reports/big" "chmod 0 $old/reports" \
            "mkdir .snapshots/new" "rmdir $old"; do
            fails 'Read-only file system' user $change </dev/null
        done
        fails 'Permission denied' user tee -a $old/sum </dev/null
        fails 'cross-device' ln $old/sum link; fails 'No such file' ls .snapshots/tuesday; fails 'No such file' ls reports/.snapshots
        is "$(ls -a | grep -c snapshots || true) $(find . | grep -c snapshots || true)" '0 0'
        rsync -a --delete $old/reports/old/ ./; is "$(ls -A)" sparse
        find . -mindepth 1 -delete; rm -rf ./* ./.[!.]*; is "$(ls -A)" ''
        is "$(cat $old/private)" secret; df $old >/dev/null"#,
    );
    let listed = cluster.admin_json(&["snapshot", "list", "db", "--json"], LIMIT).expect("listed").0;
    let created = listed[0]["created_at"].as_str().expect("a time");
    script(&db, &format!("is $(stat -c %Y .snapshots/monday) $(date -d '{created}' +%s)"));
}

#[test]
fn the_switch_reaches_running_mounts_and_a_real_entry_wins() {
    let Some(cluster) = start("the_switch_reaches_running_mounts_and_a_real_entry_wins") else { return };
    let [one, two] = ["one", "two"].map(|name| mount(&cluster, &cluster.file(), name, "main", "rw"));
    script(&one, "echo old >file");
    admin(&cluster, "snapshot create main monday");
    script(&one, "fails 'No such file' ls .snapshots; mkdir .snapshots; touch .snapshots/real");
    admin(&cluster, "volume browse-snapshots main on");
    assert!(admin(&cluster, "volume info main").contains(".snapshots"));
    script(&two, "is $(ls .snapshots) real; rm -r .snapshots");
    for mount in [&one, &two] {
        script(mount, "is $(cat .snapshots/monday/file) old; fails 'File exists' mkdir .snapshots");
    }
    let _keeps_the_replaced_inode = File::open(two.path().join(".snapshots")).expect("opened");
    script(&two, "mkdir new; touch new/later; mv -T new .snapshots; is $(ls .snapshots) later");
    script(&one, "is $(ls .snapshots) later; mv .snapshots aside; is $(ls .snapshots) monday");
    script(&two, "is $(cat .snapshots/monday/file) old");

    let inside = File::open(one.path().join(".snapshots/monday")).expect("opened");
    admin(&cluster, "volume browse-snapshots main off");
    assert_eq!(browsers(&cluster), 0);
    soon(&one, "fails 'No such file' ls .snapshots");
    let open = || rustix::fs::openat(&inside, "file", rustix::fs::OFlags::RDONLY, rustix::fs::Mode::empty()).err();
    assert_eq!(open(), Some(rustix::io::Errno::STALE));
    admin(&cluster, "volume browse-snapshots main on");
    assert_eq!(open(), None);
}

#[test]
fn a_real_entry_of_any_kind_wins_when_a_wider_mount_makes_it() {
    let Some(cluster) = start("a_real_entry_of_any_kind_wins_when_a_wider_mount_makes_it") else { return };
    let whole = mount_db(&cluster, "whole", "rw");
    script(&whole, "mkdir part; echo old >part/file");
    admin(&cluster, "snapshot create db monday");
    let part = mount_db(&cluster, "part", "subdir=part");
    for (make, read) in [
        ("mkdir part/.snapshots; echo real >part/.snapshots/file", ".snapshots/file"),
        ("echo real >part/.snapshots", ".snapshots"),
        ("echo real >part/target; ln -s target part/.snapshots", ".snapshots"),
        ("echo real >new; mv new part/.snapshots", ".snapshots"),
    ] {
        script(&part, "is $(cat .snapshots/monday/file) old; is $(ls -A | grep -c snapshots || true) 0");
        script(&whole, make);
        script(&part, &format!("is $(cat {read}) real; is $(ls -A | grep -c snapshots) 1; rm -r .snapshots"));
    }
    script(&whole, "mkdir part/.snapshots; echo kept >part/.snapshots/file");
    admin(&cluster, "snapshot create db wednesday");
    script(&part, "rm -r .snapshots; is $(cat .snapshots/wednesday/.snapshots/file) kept");
}

#[test]
fn a_tenant_sees_only_its_directory_and_root_stays_squashed() {
    let Some(cluster) = start("a_tenant_sees_only_its_directory_and_root_stays_squashed") else { return };
    let whole = mount_db(&cluster, "whole", "rw");
    script(&whole, "mkdir mine; echo predecessor >mine/file; echo outside >file");
    admin(&cluster, "snapshot create db replaced");
    script(&whole, "rm -r mine; mkdir -p a/first; cd a/first; echo own >file; echo secret >private; chmod 600 private");
    admin(&cluster, "snapshot create db renamed");
    script(&whole, "mv a/first mine");
    let out = cluster.folder().join("tenant");
    let words = "credential create tenant --role mount --volume db --access read --root-squash --out";
    admin(&cluster, &format!("{words} {}", out.display()));
    let tenant = mount(&cluster, &Path::new(&out).join("cluster.toml"), "part", "db", "subdir=mine");
    script(
        &tenant,
        r#"
        is "$(find .snapshots | sort | xargs)" \
            '.snapshots .snapshots/renamed .snapshots/renamed/file .snapshots/renamed/private .snapshots/replaced'
        is "$(cat .snapshots/renamed/file .snapshots/renamed/../../file | xargs)" 'own own'
        fails 'Permission denied' cat .snapshots/renamed/private; fails 'No such file' cat .snapshots/replaced/file"#,
    );
    admin(&cluster, "credential revoke tenant");
    assert_eq!(browsers(&cluster), 0);
}

#[test]
fn an_open_file_outlives_its_browser_and_its_worker_but_not_its_snapshot() {
    let Some(cluster) = start("an_open_file_outlives_its_browser_and_its_worker_but_not_its_snapshot") else { return };
    let mut db = mount_db(&cluster, "db", "rw");
    let fill =
        |text: &str| format!("for at in 0 1 2 3; do printf {text} | dd of=big bs=1G seek=$at conv=notrunc; done");
    script(&db, &fill("old!"));
    admin(&cluster, "snapshot create db monday");
    let file = File::open(db.path().join(".snapshots/monday/big")).expect("opened");
    script(&db, "rm big");
    for number in 0..12 {
        script(&db, &format!("echo {number} >number"));
        admin(&cluster, &format!("snapshot create db n{number}"));
    }
    script(
        &db,
        r#"
        is "$(ls -l .snapshots | grep -c ^d)" 13
        for n in $(seq 0 11); do is $(cat .snapshots/n$n/number) $n & all+=($!); done
        for job in "${all[@]}"; do wait $job; done
        is "$(grep -r --exclude=big -l . .snapshots | wc -l)" 12"#,
    );
    let at_most = |limit| {
        let open = browsers(&cluster);
        anyhow::ensure!(open <= limit, "{open} browsers are open");
        Ok(())
    };
    until("at most eight browsers", LIMIT, || at_most(8)).expect("closed");
    assert_eq!(&read_at(&file, 0).expect("read"), b"old!");

    let worker = db.process().worker().expect("a worker");
    kill_process(Pid::from_raw(worker).expect("an id"), Signal::KILL).expect("killed");
    assert_eq!(&read_at(&file, 1 << 30).expect("read"), b"old!");
    until("the old worker's browsers end", LIMIT, || at_most(1)).expect("ended");

    admin(&cluster, "snapshot delete db monday --yes");
    admin(&cluster, "snapshot create db at-once");
    script(&db, &fill("new!"));
    admin(&cluster, "snapshot create db monday");
    script(&db, "is $(head -c 4 .snapshots/monday/big) 'new!'");
    assert!(read_at(&file, 2 << 30).is_err());
    assert!(!admin(&cluster, "events").contains("taken over"));
}

#[test]
fn snapshots_stay_through_a_rollback_a_move_and_an_undeletion() {
    let Some(cluster) = start("snapshots_stay_through_a_rollback_a_move_and_an_undeletion") else { return };
    let mut whole = mount_db(&cluster, "whole", "rw");
    for name in ["one", "two"] {
        script(&whole, &format!("mkdir -p part; echo {name} >part/file"));
        admin(&cluster, &format!("snapshot create db {name}"));
    }
    script(&whole, "cat .snapshots/*/part/file");
    whole.unmount().expect("unmounted");
    let changes = [
        &["volume rollback db one --yes"][..],
        &["volume move db --replicas 1"],
        &["volume delete db --yes", "volume undelete db"],
    ];
    for (round, lines) in changes.into_iter().enumerate() {
        assert_eq!(browsers(&cluster), 0);
        lines.iter().for_each(|line| _ = admin(&cluster, line));
        let mut part = mount_db(&cluster, &format!("part-{round}"), "subdir=part");
        script(&part, "is \"$(cat file .snapshots/*/file | xargs)\" 'one one two'");
        part.unmount().expect("unmounted");
    }
}
