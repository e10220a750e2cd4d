//! Joining with a token, and the renewal, expiry and rotation of certificates, on real processes.

use anyhow::{Context, Result, ensure};
use holdfast_tests::cluster::free_address;
use holdfast_tests::command::{holdfast, must, quote, run, shell};
use holdfast_tests::load::Load;
use holdfast_tests::mount::Mount;
use holdfast_tests::postgres::{PROGRAMS, Postgres};
use holdfast_tests::{Cluster, Ended, Options, can_mount, metrics, report, skip, until};
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const YEAR: i64 = 365 * 24 * 3600;
const SERVERS: [&str; 6] = ["metadata-1", "metadata-2", "metadata-3", "storage-1", "storage-2", "storage-3"];
/// Shifts a process's wall clock by the seconds that the symbolic link `$CLOCK_SHIFT` points to.
const SHIFT: &str = r#"
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t which, struct timespec *now) {
    int failed = syscall(SYS_clock_gettime, which, now), before = errno;
    char text[32] = {0};
    if (!failed && which == CLOCK_REALTIME && readlink(getenv("CLOCK_SHIFT"), text, 31) > 0) now->tv_sec += atoll(text);
    errno = before;
    return failed;
}
"#;

fn small() -> Options {
    Options { groups: Some(8), ..Options::default() }
}

fn home(cluster: &Cluster, name: &str) -> PathBuf {
    cluster.folder().join("cluster").join(name)
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a plain path")
}

fn refusal(result: Result<String>) -> String {
    format!("{:#}", result.expect_err("it must be refused"))
}

fn ca_status(cluster: &Cluster) -> Result<Value> {
    Ok(cluster.admin_json(&["ca", "status", "--json"], LIMIT)?.0)
}

/// Waits until the seconds that each server's certificate has left meet a condition.
fn wait_for_certificates(cluster: &Cluster, is_right: impl Fn(u64) -> bool) -> Result<()> {
    until("the servers' certificates", LIMIT, || {
        let status = ca_status(cluster)?;
        let servers = status["servers"].as_array().context("no servers")?;
        ensure!(servers.iter().all(|server| server["seconds_left"].as_u64().is_some_and(&is_right)), "{status}");
        Ok(())
    })
}

fn findings(cluster: &Cluster, code: &str) -> Result<Vec<Value>> {
    let status = cluster.status()?;
    Ok(status["findings"]
        .as_array()
        .context("no findings")?
        .iter()
        .filter(|one| one["code"] == code)
        .cloned()
        .collect())
}

fn check(load: Load) {
    load.wait_for(20).expect("the writers go on");
    let report = load.stop();
    assert_eq!((report.errors(), report.missing()), (Vec::<String>::new(), Vec::<String>::new()));
}

/// Copies the cluster file and the client's certificate, as for another host. Returns the new cluster file.
fn copy_client(cluster: &Cluster, name: &str) -> Result<PathBuf> {
    let to = cluster.folder().join(name);
    shell(
        &format!(
            "mkdir -p {0} && cp -r {1} {2} {0}",
            quote(&to),
            quote(cluster.file()),
            quote(home(cluster, "client"))
        ),
        LIMIT,
    )?;
    Ok(to.join("cluster.toml"))
}

fn admin_with(file: &Path, words: &[&str]) -> Result<String> {
    must(Command::new(holdfast()?).args(["admin", "--cluster"]).arg(file).args(words), LIMIT)
}

fn mount_with(cluster: &Cluster, file: &Path, name: &str) -> Result<Mount> {
    let (at, log) = (cluster.folder().join(name), cluster.folder().join(format!("{name}.log")));
    let mut mount = Mount::prepare(Vec::new(), file, "main", &at, &log, cluster.janitor(), None)?;
    mount.restart().map(|()| mount)
}

/// Shows `from` read-only at `to`, like a Kubernetes Secret.
fn bind_read_only(cluster: &Cluster, from: &Path, to: &Path) -> Result<()> {
    cluster.janitor().promise(&format!("umount -l {}", quote(to)))?;
    shell(&format!("mkdir -p {1} && mount --bind -o ro {0} {1}", quote(from), quote(to)), LIMIT).map(drop)
}

fn join(directory: &Path, token: &str, words: &[&str]) -> Result<String> {
    must(Command::new(holdfast()?).arg("join").arg(directory).args(words).env("HOLDFAST_TOKEN", token), LIMIT)
}

#[test]
fn a_token_admits_one_host_once_and_only_to_its_own_cluster() -> Result<()> {
    let mut cluster = Cluster::start(&Options { metadata: 1, storage: 1, replicas: 1, ..small() })?;
    let create = |cluster: &Cluster, words: &[&str]| cluster.admin(&[&["token", "create"], words].concat());
    let (token, node) = (create(&cluster, &["storage", "2", &free_address()?])?, home(&cluster, "storage-2"));
    let brief = create(&cluster, &["storage", "3", &free_address()?, "--expires", "1s"])?;
    assert!(refusal(create(&cluster, &["storage", "1", &free_address()?])).contains("has used it"));
    assert!(refusal(create(&cluster, &["storage", "3", &free_address()?, "--expires", "25h"])).contains("24 h"));

    // None of these uses the token up.
    let other = Cluster::start(&Options { metadata: 1, storage: 1, replicas: 1, ..small() })?;
    let elsewhere = other.status()?["metadata"][0]["address"].as_str().context("no address")?.to_owned();
    assert!(refusal(join(&node, &token, &["--server", &elsewhere])).contains("that the token pins"));
    drop(other);
    assert!(refusal(join(&node, &token[..token.len() / 2], &[])).contains("incomplete"));
    assert!(refusal(join(&home(&cluster, "storage-1"), &token, &[])).contains("not empty"));

    assert!(join(&node, &token, &[])?.contains("holdfast storage --config"));
    let mode = |path: &Path| path.metadata().map(|found| found.permissions().mode() & 0o777);
    assert_eq!((mode(&node)?, mode(&node.join("key.pem"))?), (0o700, 0o600));
    let spare = cluster.folder().join("spare");
    assert!(refusal(join(&spare, &token, &[])).contains("already used"));
    cluster.start_more("storage-2", "config.toml")?;
    let token = create(&cluster, &["metadata", "2", &free_address()?])?;
    join(&home(&cluster, "metadata-2"), &token, &[])?;
    cluster.start_more("metadata-2", "config.toml")?;
    cluster.wait_healthy(LIMIT)?;
    wait_for_certificates(&cluster, |left| (89 * 86_400..=90 * 86_400).contains(&left))?;
    assert_eq!(ca_status(&cluster)?["servers"].as_array().map(Vec::len), Some(4));
    assert!(refusal(join(&spare, &brief, &[])).contains("expired"));
    cluster.admin(&[
        "credential",
        "create",
        "watcher",
        "--role",
        "observer",
        "--out",
        text(&cluster.folder().join("first")),
    ])?;
    join(&spare, &create(&cluster, &["credential", "watcher"])?, &[])?;
    admin_with(&spare.join("cluster.toml"), &["ca", "status"])?;
    assert!(refusal(admin_with(&spare.join("cluster.toml"), &["ca", "rotate"])).contains("permission denied"));
    let events = cluster.admin(&["events"])?;
    assert!(events.contains("token for storage node 2 was used") && events.contains("already used"), "{events}");
    assert!(!events.contains(token.trim()));

    // Neither a backup nor a storage node has the signing key, and no other user can read any data.
    let (key, backup) = (std::fs::read_to_string(home(&cluster, "ca/ca.key"))?, cluster.folder().join("backup"));
    cluster.admin(&["metadata", "backup", text(&backup)])?;
    let holds_key = |path: &Path| {
        let line = key.lines().nth(1).context("no key")?;
        Ok::<_, anyhow::Error>(run(Command::new("grep").args(["-rqF", "-e", line]).arg(path), LIMIT)?.success)
    };
    // A new metadata server gets the key from its peers, in the background.
    until("the second metadata server to store the key", LIMIT, || {
        ensure!(holds_key(&home(&cluster, "metadata-2"))?, "no file has it");
        Ok(())
    })?;
    assert_eq!((holds_key(&backup)?, holds_key(&node)?), (false, false));
    assert_eq!(shell(&format!("find {}/*/data -perm /077", quote(home(&cluster, ""))), LIMIT)?, "");
    Ok(())
}

#[test]
fn servers_renew_their_certificates_and_an_expired_one_is_refused() -> Result<()> {
    if !can_mount("certificates::servers_renew_their_certificates_and_an_expired_one_is_refused", &[]) {
        return Ok(());
    }
    let mut cluster = Cluster::start(&small())?;
    let mount = cluster.mount()?;
    cluster.admin(&["ca", "lifetime", "15s"])?;
    wait_for_certificates(&cluster, |left| left <= 15)?;
    // Node 2 gets read-only files, which expire during the test.
    let (secret, config) = (cluster.folder().join("secret"), home(&cluster, "storage-2/config.toml"));
    cluster.admin(&["ca", "issue", "storage", "2", "--out", text(&secret)])?;
    bind_read_only(&cluster, &secret, &home(&cluster, "storage-2/tls"))?;
    shell(&format!(r#"sed -i -E 's|"([a-z]+\.pem)"|"tls/\1"|' {}"#, quote(config)), LIMIT)?;
    cluster.restart("storage-2")?;
    cluster.wait_healthy(LIMIT)?;
    assert_eq!(findings(&cluster, "certificate_expiring")?, Vec::<Value>::new());

    let load = Load::start(cluster.mounted(mount).path(), "load")?;
    for name in ["metadata-3", "storage-3"] {
        cluster.server(name)?.terminate(LIMIT)?;
    }
    // Node 3 may have stopped between a renewal and its report, and then has a later certificate than the finding says.
    // Each renewal of node 2 takes a third of a lifetime, so five of them outlast that one too.
    let other = cluster.server("storage-2")?;
    let renewals = || other.log().matches("certificate renewed").count();
    let at_the_stop = renewals();
    until("a lifetime to pass", LIMIT, || {
        ensure!(renewals() >= at_the_stop + 5, "{}", other.log_tail());
        Ok(())
    })?;
    until("two certificates to expire", LIMIT, || {
        let found = findings(&cluster, "certificate_expiring")?;
        let summaries: Vec<&str> = found.iter().filter_map(|one| one["summary"].as_str()).collect();
        let expired =
            ["metadata server 3", "storage node 3"].map(|who| format!("the certificate of {who} has expired"));
        ensure!(summaries == expired, "{found:?}");
        let page = metrics::get(&metrics::address(cluster.folder(), &cluster.leader()?)?, "/metrics")?;
        let left = |name| {
            metrics::value(&page, &format!("holdfast_cluster_certificate_remaining_seconds{{server=\"{name}\"}}"))
        };
        ensure!(left("storage-3")? == 0.0 && left("storage-2")? > 0.0, "{page}");
        Ok(())
    })?;
    check(load);

    let node = cluster.server("storage-3")?;
    node.start()?;
    until("the node to name the remedy", LIMIT, || {
        let log = node.log();
        ensure!(log.contains("ca issue storage 3") && log.to_lowercase().contains("expired"), "{}", node.log_tail());
        Ok(())
    })?;
    assert_eq!(cluster.status()?["storage"][2]["state"], "silent");
    cluster.admin(&["ca", "issue", "storage", "3", "--out", text(&home(&cluster, "storage-3"))])?;
    // The metadata server needs no help, and node 2 finds its renewal in its data directory.
    for name in ["storage-3", "metadata-3", "storage-2"] {
        cluster.restart(name)?;
    }
    cluster.wait_healthy(LIMIT)?;
    wait_for_certificates(&cluster, |left| left > 5)?;
    cluster.mounted(mount).unmount()
}

/// The Unix time at which other tools, and mounts of release 0.1.0, consider a server's renewed certificate expired.
fn end_date(cluster: &Cluster, name: &str) -> Result<i64> {
    let path = quote(home(cluster, name).join("cert.renewed.pem"));
    let line = shell(&format!("openssl x509 -noout -enddate -in {path}"), LIMIT)?;
    let date = line.trim().strip_prefix("notAfter=").context("no end date")?;
    Ok(must(Command::new("date").args(["+%s", "-d", date]), LIMIT)?.trim().parse()?)
}

#[test]
fn neither_years_without_power_nor_jumping_clocks_lock_anybody_out() -> Result<()> {
    if !can_mount("certificates::neither_years_without_power_nor_jumping_clocks_lock_anybody_out", &["cc", "openssl"]) {
        return Ok(());
    }
    let mut cluster = Cluster::start(&small())?;
    let (folder, mount) = (cluster.folder().to_path_buf(), cluster.prepare_mount()?);
    let (source, library) = (folder.join("shift.c"), folder.join("shift.so"));
    std::fs::write(&source, SHIFT)?;
    must(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]), LIMIT)?;
    let link = |name: &str| folder.join(format!("{name}.shift"));
    let shift = |name: &str, years: i64| shell(&format!("ln -sfn -- {} {}", years * YEAR, quote(link(name))), LIMIT);
    for name in SERVERS.into_iter().chain(["mount"]) {
        let process = if name == "mount" { cluster.mounted(mount).process() } else { cluster.server(name)? };
        process.kill()?;
        process.set_variable("LD_PRELOAD", text(&library));
        process.set_variable("CLOCK_SHIFT", text(&link(name)));
        shift(name, 3)?;
    }
    cluster.start_all()?;
    cluster.mounted(mount).restart()?;
    let then = i64::try_from(std::time::UNIX_EPOCH.elapsed()?.as_secs())? + 3 * YEAR;
    for name in SERVERS {
        let end = until("a renewal", LIMIT, || end_date(&cluster, name))?;
        assert!((89..=90).contains(&((end - then) / 86_400)), "{name}: {end} at {then}");
    }

    // 55 years back is before any certificate begins. Each restart makes its peers verify certificates again.
    let load = Load::start(cluster.mounted(mount).path(), "load")?;
    for (years, restarted) in [([20, -55, 0], ["metadata-1", "storage-2"]), ([-55, 0, 20], ["metadata-3", "storage-1"])]
    {
        for (name, years) in SERVERS.into_iter().chain(["mount"]).zip(years.into_iter().cycle()) {
            shift(name, years)?;
        }
        for name in restarted {
            cluster.restart(name)?;
            cluster.wait_healthy(LIMIT)?;
        }
        load.wait_for(20)?;
    }
    wait_for_certificates(&cluster, |left| left > 89 * 86_400)?;
    check(load);
    cluster.mounted(mount).unmount()
}

/// Rotates the authority, with `between` while both are trusted.
fn rotate(cluster: &Cluster, between: impl FnOnce() -> Result<()>) -> Result<()> {
    cluster.admin(&["ca", "rotate"])?;
    let next = ca_status(cluster)?["next_authority"].take();
    between()?;
    cluster.admin(&["ca", "finish"])?;
    let status = ca_status(cluster)?;
    ensure!(next.is_string() && status["authority"] == next && status["next_authority"].is_null(), "{status}");
    Ok(())
}

#[test]
fn the_authority_is_rotated_under_a_writer_and_cuts_nobody_off_unasked() -> Result<()> {
    if !can_mount("certificates::the_authority_is_rotated_under_a_writer_and_cuts_nobody_off_unasked", &[]) {
        return Ok(());
    }
    let mut cluster = Cluster::start(&small())?;
    let (busy, idle, forgotten) =
        (copy_client(&cluster, "busy")?, copy_client(&cluster, "idle")?, copy_client(&cluster, "forgotten")?);
    let mut mount = mount_with(&cluster, &busy, "mount-busy")?;
    let load = Load::start(mount.path(), "load")?;
    assert!(refusal(cluster.admin(&["ca", "finish"])).contains("no rotation"));
    rotate(&cluster, || admin_with(&idle, &["ca", "renew"]).map(drop))?;
    admin_with(&idle, &["volume", "list"])?;
    // It trusts the new authority, so it is the servers that refuse it.
    let roots = [forgotten.with_file_name("client/ca.pem"), home(&cluster, "ca/ca.pem")];
    std::fs::write(&roots[0], std::fs::read_to_string(&roots[0])? + &std::fs::read_to_string(&roots[1])?)?;
    let refused = std::thread::spawn(move || refusal(admin_with(&forgotten, &["ca", "renew"])));
    for name in ["metadata-1", "storage-1"] {
        cluster.restart(name)?;
        cluster.wait_healthy(LIMIT)?;
    }
    check(load);

    // The second rotation meets a node that is down, and a mount that cannot save its certificate.
    let (source, secret) = (copy_client(&cluster, "source")?, cluster.folder().join("secret"));
    bind_read_only(&cluster, source.parent().context("no folder")?, &secret)?;
    let mut stuck = mount_with(&cluster, &secret.join("cluster.toml"), "mount-stuck")?;
    cluster.server("storage-3")?.terminate(LIMIT)?;
    cluster.admin(&["ca", "rotate"])?;
    let said = refusal(cluster.admin(&["ca", "finish"]));
    assert!(said.contains("storage node 3 is not running") && said.contains("cannot save"), "{said}");
    assert_eq!(findings(&cluster, "ca_rotation_unfinished")?.len(), 1);
    admin_with(&source, &["ca", "renew"])?;
    until("the mount to find its new files", LIMIT, || {
        let status = ca_status(&cluster)?;
        ensure!(status["waiting"] == serde_json::json!(["storage node 3 is not running"]), "{status}");
        Ok(())
    })?;
    cluster.admin(&["ca", "finish", "--force"])?;
    cluster.admin(&["ca", "issue", "storage", "3", "--out", text(&home(&cluster, "storage-3"))])?;
    cluster.start_all()?;
    check(Load::start(stuck.path(), "later")?);
    let said = refused.join().expect("it is refused");
    assert!(said.contains("identity not accepted") && said.contains("credential create"), "{said}");

    // Everybody starts again from what is saved.
    stuck.unmount()?;
    mount.unmount()?;
    cluster.servers().iter_mut().try_for_each(|server| server.kill())?;
    cluster.start_all()?;
    stuck.restart()?;
    stuck.unmount()?;
    mount.restart()?;
    mount.unmount()?;
    restore_from_stale_files(&mut cluster)
}

/// Loses all metadata servers, and restores one whose certificates predate the rotations.
fn restore_from_stale_files(cluster: &mut Cluster) -> Result<()> {
    let (backup, server) = (cluster.folder().join("backup"), home(cluster, "metadata-1"));
    let authority = ca_status(cluster)?["authority"].take();
    cluster.admin(&["metadata", "backup", text(&backup)])?;
    SERVERS[..3].iter().try_for_each(|name| cluster.server(name)?.kill())?;
    shell(&format!("cd {} && rm -r data cert.renewed.pem", quote(&server)), LIMIT)?;
    cluster.admin(&["ca", "issue", "metadata", "1", "--out", text(&server)])?;
    cluster.admin(&["metadata", "restore", text(&backup), "--config", text(&server.join("config.toml"))])?;
    cluster.restart("metadata-1")?;
    ensure!(ca_status(cluster)?["signing"] == false, "the backup or a retired key has made it sign");
    cluster.admin(&["ca", "import"])?;
    cluster.admin(&["ca", "lifetime", "1h"])?;
    wait_for_certificates(cluster, |left| left <= 3600)?;
    ensure!(ca_status(cluster)?["authority"] == authority, "it has another authority");
    cluster.wait_healthy(LIMIT)
}

#[test]
fn certificates_and_their_authority_are_rotated_under_pgbench() -> Result<()> {
    let name = "certificates::certificates_and_their_authority_are_rotated_under_pgbench";
    if !report::long() {
        skip(name, "only with --long");
        return Ok(());
    }
    if !can_mount(name, &PROGRAMS) {
        return Ok(());
    }
    let (mut cluster, local) = (Cluster::start(&small())?, tempfile::tempdir()?);
    let mount = cluster.mount()?;
    let server = Postgres::create(cluster.mounted(mount).path(), local.path());
    server.start();
    server.run(&["pgbench", "-i", "-q", "-s", "1"])?;
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let ended = Ended(&stop);
        let pgbench = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                let said = server.run(&["pgbench", "-n", "-c", "4", "-T", "2"])?;
                ensure!(said.contains("number of failed transactions: 0"), "{said}");
            }
            Ok(())
        });
        cluster.admin(&["ca", "lifetime", "15s"])?;
        wait_for_certificates(&cluster, |left| left <= 15)?;
        for restarted in ["storage-1", "metadata-2"] {
            rotate(&cluster, || Ok(()))?;
            cluster.restart(restarted)?;
            cluster.wait_healthy(LIMIT)?;
        }
        drop(ended);
        pgbench.join().expect("it does not panic")
    })?;
    server.check();
    server.stop("fast")?;
    server.check_pages();
    cluster.mounted(mount).unmount()
}

#[test]
fn a_restore_revives_no_revoked_credential_although_the_storage_nodes_have_restarted() -> Result<()> {
    let mut cluster = Cluster::start(&small())?;
    let (backup, config) = (cluster.folder().join("backup"), home(&cluster, "metadata-1/config.toml"));
    let [kept, former] = ["kept", "former"].map(|name| cluster.folder().join(name));
    for (name, out) in [("kept", &kept), ("former", &former)] {
        cluster.admin(&["credential", "create", name, "--role", "observer", "--out", text(out)])?;
    }
    cluster.admin(&["metadata", "backup", text(&backup)])?;
    cluster.admin(&["credential", "revoke", "former"])?;
    cluster.servers().iter_mut().try_for_each(|server| server.kill())?;
    // A storage node is not ready without a metadata server, but answers a restore.
    SERVERS[3..].iter().try_for_each(|name| cluster.server(name)?.start())?;
    std::fs::remove_dir_all(home(&cluster, "metadata-1/data"))?;
    let restore = ["metadata", "restore", text(&backup), "--config", text(&config)];
    let said = until("the storage nodes to listen", LIMIT, || cluster.admin(&restore))?;
    assert!(said.contains("after the backup, and still so: former"), "{said}");
    cluster.restart("metadata-1")?;
    let list = |directory: &Path| admin_with(&directory.join("cluster.toml"), &["credential", "list"]);
    until("the kept credential to work", LIMIT, || list(&kept))?;
    assert!(refusal(list(&former)).contains("was revoked"));
    Ok(())
}
