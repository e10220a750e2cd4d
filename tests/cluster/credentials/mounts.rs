//! Credentials as their users meet them: in `holdfast mount` and `holdfast admin`.

use super::{await_event, issue};
use holdfast_tests::command::{Said, holdfast, quote, run, shell};
use holdfast_tests::load::Load;
use holdfast_tests::mount::Mount;
use holdfast_tests::{Cluster, Options, bound, can_mount, until};
use rustix::io::Errno;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

fn mount(cluster: &Cluster, credential: &Path, volume: &str) -> anyhow::Result<Mount> {
    let (file, at, log) =
        (credential.join("cluster.toml"), credential.with_extension(volume), credential.with_extension("log"));
    let mut mount = Mount::prepare(Vec::new(), &file, volume, &at, &log, cluster.janitor(), None)?;
    mount.restart()?;
    Ok(mount)
}

fn admin(credential: &Path, words: &str) -> Said {
    let mut command = Command::new(holdfast().expect("built"));
    command.args(["admin", "--cluster"]).arg(credential.join("cluster.toml")).args(words.split(' '));
    run(&mut command, Duration::from_secs(10)).expect("it ends at once")
}

fn errno<T>(result: std::io::Result<T>) -> Option<Errno> {
    Errno::from_io_error(&result.err()?)
}

#[test]
fn an_explicit_rw_that_has_no_effect_gets_a_warning() {
    if !can_mount("an_explicit_rw_that_has_no_effect_gets_a_warning", &[]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, groups: Some(1), ..Options::default() };
    let cluster = Cluster::start(&options).expect("a healthy cluster");
    cluster.admin(&["snapshot", "create", "main", "one"]).expect("taken");
    let reader = issue(&cluster, "reader", "--volume main --access read").join("cluster.toml");
    let at = cluster.folder().join("point");
    fs::create_dir(&at).expect("made");
    cluster.janitor().promise(&format!("umount -l {}", quote(&at))).expect("promised");
    let warning = |file: &Path, volume: &str, options: &str| {
        let mut command = Command::new(holdfast().expect("built"));
        command.args(["mount", "--background", "-o", options, "--cluster"]).arg(file).arg(volume).arg(&at);
        let said = run(command.env("XDG_STATE_HOME", cluster.folder()), Duration::from_secs(60)).expect("ends");
        assert!(said.success, "{}", said.stderr);
        shell(&format!("umount {}", quote(&at)), Duration::from_secs(60)).expect("unmounted");
        said.stderr.lines().find(|line| line.contains("read-only despite")).map(str::to_owned)
    };
    assert!(warning(&reader, "main", "rw").is_some_and(|line| line.contains("--access write")));
    assert!(warning(&cluster.file(), "main@one", "rw").is_some_and(|line| line.contains("snapshot")));
    assert_eq!([warning(&reader, "main", "noatime"), warning(&cluster.file(), "main", "rw")], [None, None]);
}

#[test]
fn restricted_mounts_and_commands_fail_at_once_and_revocation_stops_a_writer() {
    if !can_mount("restricted_mounts_and_commands_fail_at_once_and_revocation_stops_a_writer", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options { groups: Some(4), ..Options::default() }).expect("a healthy cluster");
    cluster.admin(&["volume", "create", "other"]).expect("created");
    let brief = issue(&cluster, "brief", "--role observer --expires 2s");
    let app = issue(&cluster, "app", "--volume main --access write");
    assert_eq!(fs::metadata(app.join("credential/key.pem")).expect("written").mode() & 0o077, 0);
    let refused = format!("{:#}", mount(&cluster, &app, "other").expect_err("refused"));
    assert!(refused.contains("permission denied") && refused.contains("only volume \"main\""), "{refused}");
    commands_name_the_role(&cluster, &app);

    let mut writer = mount(&cluster, &app, "main").expect("mounted");
    for (name, uid, mode) in [("roots", 0, 0o644), ("users", 1234, 0o600)] {
        let file = writer.path().join(name);
        fs::write(&file, name).and_then(|()| chown(&file, Some(uid), Some(uid))).expect("written");
        fs::set_permissions(file, Permissions::from_mode(mode)).expect("set");
    }
    let shared = writer.path().join("shared");
    fs::create_dir(&shared).and_then(|()| fs::set_permissions(&shared, Permissions::from_mode(0o1777))).expect("made");
    fs::write(shared.join("roots"), "").expect("written");
    writer.unmount().expect("unmounted");
    // Alone on the volume, the mount answers changes under its lease.
    let mut squashed =
        mount(&cluster, &issue(&cluster, "squashed", "--volume main --access write --root-squash"), "main")
            .expect("mounted");
    root_is_nobody(squashed.path());
    squashed.unmount().expect("unmounted");

    let reader = mount(&cluster, &issue(&cluster, "reader", "--volume main --access read"), "main").expect("mounted");
    assert_eq!(
        fs::metadata(reader.path().join("shared/own")).map(|file| (file.uid(), file.len())).ok(),
        Some((65_534, 3))
    );
    assert_eq!(errno(fs::write(reader.path().join("new"), "")), Some(Errno::ROFS));

    writer.restart().expect("mounted");
    let load = Load::start(writer.path(), "load").expect("starts");
    load.wait_for(30).expect("acknowledged");
    let last = fs::File::create(writer.path().join("last")).expect("created");
    last.sync_all().expect("synced");
    cluster.admin(&["credential", "revoke", "app"]).expect("revoked");
    assert!(std::io::Write::write_all(&mut &last, b"late").and_then(|()| last.sync_all()).is_err());
    let report = load.stop();
    assert_eq!(fs::read(reader.path().join("last")).expect("read"), b"");
    let (sessions, _) =
        cluster.admin_json(&["sessions", "--json"], bound::limit(Duration::from_secs(20))).expect("listed");
    assert_eq!(sessions.as_array().map(Vec::len), Some(1), "{sessions}");
    drop(last);
    writer.kill().expect("killed");
    assert!(format!("{:#}", writer.restart().expect_err("refused")).contains("credential \"app\" was revoked"));
    let log = app.with_extension("again.log");
    let mut again = Mount::prepare(Vec::new(), &cluster.file(), "main", writer.path(), &log, cluster.janitor(), None)
        .expect("prepared");
    again.restart().expect("mounted");
    assert_eq!(report.missing(), Vec::<String>::new());
    await_event(&cluster, "certificate_issued", "admin-1", "a certificate was issued for credential app");
    await_event(&cluster, "credential_revoked", "admin-1", "credential app");

    let expired = until("it expires", bound::limit(Duration::from_secs(20)), || {
        anyhow::ensure!(admin(&brief, "status").stderr.contains("has expired"), "it is valid");
        Ok(())
    });
    expired.expect("expired");
    removal_revokes(&mut cluster);
    let (list, _) =
        cluster.admin_json(&["credential", "list", "--json"], bound::limit(Duration::from_secs(20))).expect("listed");
    let state = |name: &str| list.as_array()?.iter().find(|one| one["name"] == name)?["state"].as_str();
    assert_eq!(
        ["app", "brief", "reader", "metadata-3"].map(state),
        ["revoked", "expired", "valid", "revoked"].map(Some)
    );
}

fn commands_name_the_role(cluster: &Cluster, app: &Path) {
    // The released client certificate, on a host without the administrator's.
    let (client, from) = (cluster.folder().join("client-host"), cluster.file().with_file_name("client"));
    fs::create_dir_all(client.join("client")).expect("made");
    fs::copy(cluster.file(), client.join("cluster.toml")).expect("copied");
    for name in ["ca.pem", "cert.pem", "key.pem"] {
        fs::copy(from.join(name), client.join("client").join(name)).expect("copied");
    }
    let watcher = issue(cluster, "watcher", "--role observer");
    // A storage node learns of a new credential with its next map.
    until("every storage node to answer the observer", bound::limit(Duration::from_secs(20)), || {
        let said = admin(&watcher, "scrub");
        anyhow::ensure!(said.success, "{said:?}");
        Ok(())
    })
    .expect("it may see the scrubs");
    for (credential, words) in [(&client, "volume list"), (&watcher, "events"), (&watcher, "locks")] {
        let said = admin(credential, words);
        assert!(said.success, "{words}: {said:?}");
    }
    for (credential, words) in [
        (app, "status"),
        (app, "volume list"),
        (&client, "volume delete other"),
        (&client, "fsck"),
        (&client, "fence 1"),
        (&watcher, "scrub --now"),
        (&watcher, "storage add 9 127.0.0.1:9"),
        (&watcher, "credential revoke app"),
    ] {
        let said = admin(credential, words);
        let is_clear =
            said.stderr.contains("permission denied") && said.stderr.contains("needs the role administrator");
        assert!(!said.success && is_clear, "{words}: {said:?}");
    }
    await_event(cluster, "permission_denied", "client-1", "fsck");
}

fn root_is_nobody(at: &Path) {
    assert_eq!(fs::read(at.join("roots")).expect("read"), b"roots");
    let own = at.join("shared/own");
    fs::write(&own, "own").and_then(|()| fs::set_permissions(&own, Permissions::from_mode(0o640))).expect("written");
    assert_eq!(fs::metadata(&own).map(|file| (file.uid(), file.gid())).ok(), Some((65_534, 65_534)));
    for (what, result, expected) in [
        ("read", fs::read(at.join("users")).map(drop), Errno::ACCESS),
        ("write", fs::write(at.join("roots"), ""), Errno::ACCESS),
        ("create", fs::create_dir(at.join("new")), Errno::ACCESS),
        ("unlink", fs::remove_file(at.join("users")), Errno::ACCESS),
        ("rename", fs::rename(&own, at.join("moved")), Errno::ACCESS),
        ("sticky", fs::remove_file(at.join("shared/roots")), Errno::PERM),
        ("chmod", fs::set_permissions(at.join("users"), Permissions::from_mode(0o666)), Errno::PERM),
        ("chown", chown(&own, Some(0), None), Errno::PERM),
    ] {
        assert_eq!(errno(result), Some(expected), "{what}");
    }
}

fn removal_revokes(cluster: &mut Cluster) {
    let stolen = cluster.folder().join("stolen");
    fs::create_dir_all(&stolen).expect("made");
    let server = cluster.file().with_file_name("metadata-3");
    let text = fs::read_to_string(cluster.file()).expect("read");
    fs::write(stolen.join("cluster.toml"), text.replace("\"client/", "\"")).expect("written");
    for name in ["ca.pem", "cert.pem", "key.pem"] {
        fs::copy(server.join(name), stolen.join(name)).expect("copied");
    }
    cluster.admin(&["metadata", "remove", "3"]).expect("removed");
    cluster.forget("metadata-3");
    let said = admin(&stolen, "status");
    assert!(said.stderr.contains("metadata-3 was removed from the cluster"), "{said:?}");
}
