//! Data directories and metadata backups of every release open intact: each byte and attribute matches what that
//! release's own mount showed.
//!
//! `compat/released_data.py` creates the archives in `compat/fixtures/VERSION/`. They are never regenerated or edited.

use anyhow::{Result, ensure};
use holdfast_metadata_server::format;
use holdfast_tests::command::{holdfast, must, repository};
use holdfast_tests::report::long;
use holdfast_tests::site::{LIMIT, SERVERS, Site};
use holdfast_tests::{can_mount, releases, until};
use holdfast_wire::level::Level;
use std::process::Command;

/// The servers of the second shard, which the data sets have from release 0.3.0 on.
pub(crate) const SHARD_2: [&str; 3] = ["metadata-4", "metadata-5", "metadata-6"];
pub(crate) const PROGRAMS: [&str; 4] = ["python3", "xz", "ip", "nsenter"];

/// A site with one of a release's archives.
pub(crate) fn unpacked(version: &str, name: &str) -> Site {
    let site = Site::new().expect("a site");
    let archive = repository().join(format!("tests/compat/fixtures/{version}/{name}.tar.xz"));
    must(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(site.folder()), LIMIT).expect("unpacked");
    std::fs::write(site.folder().join("release.txt"), version).expect("written");
    site
}

/// One site for each release, with that release's archive of this name.
pub(crate) fn sites(name: &str) -> impl Iterator<Item = Site> {
    releases::all().into_iter().map(move |release| unpacked(release.version, name))
}

/// Like [`sites`], but only for the previous release unless the run is long.
fn sampled_sites(name: &str) -> impl Iterator<Item = Site> {
    let all = releases::all();
    let skipped = if long() { 0 } else { all.len() - 1 };
    all.into_iter().skip(skipped).map(move |release| unpacked(release.version, name))
}

/// Those of `names` that the data set has.
pub(crate) fn present<'a>(site: &Site, names: &[&'a str]) -> Vec<&'a str> {
    names.iter().copied().filter(|name| site.cluster().join(name).exists()).collect()
}

fn metadata_servers(site: &Site) -> Vec<&'static str> {
    present(site, &[&SERVERS[..3], &SHARD_2[..]].concat())
}

/// Compares a file that was synced just before the kill. Since release 0.2.0, the service recovers the size of such a
/// file from storage, and gives it the time of that recovery.
fn assert_recovered(found: &str, expected: &str) {
    assert_eq!(found.split(' ').count(), expected.split(' ').count(), "{found}");
    for (found, expected) in found.split(' ').zip(expected.split(' ')) {
        let time = |fact: &str| fact.strip_prefix("mtime=").or(fact.strip_prefix("ctime="))?.parse::<i128>().ok();
        match time(expected) {
            Some(written) => assert!(time(found) >= Some(written), "{found} is before {expected}"),
            None => assert_eq!(found, expected),
        }
    }
}

/// Mounts each volume afresh, and compares it with the release's description.
pub(crate) fn compare(site: &mut Site, when: &str) -> Result<()> {
    let expected = |site: &Site, name: &str| std::fs::read_to_string(site.folder().join(format!("{name}.txt")));
    assert_eq!(site.admin(&["volume", "list", "--long"])?, expected(site, "volumes")?, "{when}");
    let volumes = site.admin(&["volume", "list"])?;
    for volume in volumes.lines() {
        let at = site.mount(volume, &holdfast()?, volume, "noatime")?;
        let script = repository().join("tests/compat/released_data.py");
        let found = must(Command::new("python3").arg(script).arg("describe").arg(at), LIMIT)?;
        let (release, expected) = (expected(site, "release")?, expected(site, volume)?);
        for (found, expected) in found.lines().zip(expected.lines()) {
            if release != "0.1.0" && expected.starts_with("b'last-write' ") {
                assert_recovered(found, expected);
            } else {
                assert_eq!(found, expected, "volume {volume}, {when}");
            }
        }
        assert_eq!(found.lines().count(), expected.lines().count(), "volume {volume}, {when}");
        site.stop(volume)?;
    }
    site.admin(&["fsck"]).map(drop)
}

/// The format in each metadata server's `IDENTITY`.
fn formats(site: &Site) -> Result<Vec<u32>> {
    let format = |name: &&str| {
        let identity = std::fs::read_to_string(site.cluster().join(name).join("data/IDENTITY"))?;
        Ok(identity.split(' ').nth(1).unwrap_or_default().parse()?)
    };
    metadata_servers(site).iter().map(format).collect()
}

/// Starts servers, and waits until the cluster is healthy. One below the lowest level must say what it waits for, with
/// its directories unchanged in format, and then gets the operator's word.
pub(crate) fn start(site: &mut Site, servers: &[&str]) -> Result<()> {
    let released = formats(site)?;
    site.launch(servers, &holdfast()?)?;
    let is_closed = until("a healthy cluster, or one that waits for its operator", LIMIT, || {
        let said = site.try_admin(&["status"])?;
        let is_closed = said.stderr.contains("serves nothing below level");
        ensure!(said.success || is_closed, "{}{}", said.stdout, said.stderr);
        Ok(is_closed)
    })?;
    assert_eq!(is_closed, released.iter().all(|format| *format < format::of_level(Level::LOWEST)), "{released:?}");
    if is_closed {
        until("a log that names the command", LIMIT, || {
            ensure!(site.process(servers[0])?.log().contains("run: holdfast admin upgrade finalize"));
            Ok(())
        })?;
        let unconfirmed = site.try_admin(&["upgrade", "finalize"])?;
        assert!(!unconfirmed.success && unconfirmed.stderr.contains("--yes"), "{}", unconfirmed.stderr);
        assert_eq!(formats(site)?, released, "the release must still be able to open the directories");
        assert_eq!(site.admin_json(&["upgrade", "finalize", "--yes"])?["feature_level"], Level::LOWEST.0);
    }
    for name in servers {
        site.process(name)?.wait_ready(LIMIT)?;
    }
    site.wait_healthy()
}

fn finalize(site: &Site) -> Result<()> {
    // A new leader refuses until it has heard every server.
    until("finalizing", LIMIT, || site.admin(&["upgrade", "finalize", "--yes"]))?;
    assert_eq!(site.admin_json(&["upgrade", "status"])?["finalized"], true);
    Ok(())
}

/// Compares before finalizing, after it, and after every server was killed.
fn open_finalize_and_restart(site: &mut Site, unfinalized: impl FnOnce(&mut Site) -> Result<()>) -> Result<()> {
    let servers = present(site, &[&SERVERS[..], &SHARD_2[..]].concat());
    start(site, &servers)?;
    compare(site, "before finalizing")?;
    unfinalized(site)?;
    let [lowest, newest] = [Level::LOWEST, Level::NEWEST].map(format::of_level);
    assert!(
        formats(site)?.iter().all(|format| *format == lowest),
        "the previous release must still open the directories"
    );
    finalize(site)?;
    until("directories that the previous release refuses", LIMIT, || {
        ensure!(formats(site)?.iter().all(|format| *format == newest), "one still has the earlier format");
        Ok(())
    })?;
    compare(site, "after finalizing")?;
    site.wait_healthy()?;
    for name in &servers {
        site.process(name)?.kill()?;
    }
    site.start(&servers, &holdfast()?)?;
    assert_eq!(site.admin_json(&["upgrade", "status"])?["finalized"], true);
    compare(site, "after a restart")
}

/// An unfinalized upgrade is a notice, and is finalized only on confirmation and with every server up.
fn stays_unfinalized(site: &mut Site) -> Result<()> {
    let status = until("a healthy cluster", LIMIT, || site.admin(&["status"]))?;
    let version = must(Command::new(holdfast()?).arg("--version"), LIMIT)?;
    let build = version.trim().trim_start_matches("holdfast ");
    assert!(status.contains("the upgrade is not finalized") && status.contains(build), "{status}");
    let refusal = |site: &Site, words: &[&str], wanted: &str| {
        until("a refusal", LIMIT, || {
            let said = site.try_admin(words)?;
            assert!(!said.success, "{}", said.stdout);
            ensure!(said.stderr.contains(wanted), "{}", said.stderr);
            Ok(())
        })
    };
    refusal(site, &["upgrade", "finalize"], "--yes")?;
    site.stop("storage-2")?;
    refusal(site, &["upgrade", "finalize", "--yes"], "storage node 2 is unreachable")?;
    site.start(&["storage-2"], &holdfast()?)
}

#[test]
fn cleanly_stopped_release_data_opens_intact() {
    if can_mount("cleanly_stopped_release_data_opens_intact", &PROGRAMS) {
        sampled_sites("clean")
            .for_each(|mut site| open_finalize_and_restart(&mut site, stays_unfinalized).expect("whole"));
    }
}

#[test]
fn killed_release_data_opens_intact() {
    if can_mount("killed_release_data_opens_intact", &PROGRAMS) {
        sites("killed").for_each(|mut site| open_finalize_and_restart(&mut site, |_| Ok(())).expect("whole"));
    }
}

/// Replaces all metadata servers by one for each shard, restored from the release's backup.
fn restore(site: &mut Site) -> Result<()> {
    for name in metadata_servers(site) {
        std::fs::remove_dir_all(site.cluster().join(name).join("data"))?;
    }
    site.launch(&SERVERS[3..], &holdfast()?)?;
    let restored = present(site, &[SERVERS[0], SHARD_2[0]]);
    let backup = site.folder().join("backup").display().to_string();
    let configs: Vec<String> =
        restored.iter().map(|name| format!("--config={}/{name}/config.toml", site.cluster().display())).collect();
    let mut words = vec!["metadata", "restore", backup.as_str()];
    words.extend(configs.iter().map(String::as_str));
    until("storage nodes that listen", LIMIT, || site.admin(&words))?;
    site.start(&restored, &holdfast()?)?;
    compare(site, "after the restore")?;
    finalize(site)?;
    for name in &restored {
        site.process(name)?.kill()?;
    }
    site.start(&restored, &holdfast()?)?;
    compare(site, "after finalizing and a restart")
}

#[test]
fn a_release_backup_restores_intact() {
    if can_mount("a_release_backup_restores_intact", &PROGRAMS) {
        let sets: &[&str] = if long() { &["clean", "killed"] } else { &["killed"] };
        sets.iter().flat_map(|name| sampled_sites(name)).for_each(|mut site| restore(&mut site).expect("whole"));
    }
}

fn check_hosts(release: &str) {
    let compat = repository().join("tests/compat");
    let mut check = Command::new("python3");
    check.arg("-B").arg(compat.join("released_formats.py")).arg("check-hosts").arg(holdfast().expect("built"));
    must(check.arg(compat.join(format!("fixtures/{release}/hosts.tar.xz"))), LIMIT * 2).expect("the hosts work");
}

#[test]
fn the_hosts_of_release_0_3_serve_and_admit_another() {
    if can_mount("the_hosts_of_release_0_3_serve_and_admit_another", &["python3", "xz", "ip", "unshare"]) {
        check_hosts("0.3.0");
    }
}

#[test]
fn the_hosts_of_release_0_4_serve_and_admit_another() {
    if can_mount("the_hosts_of_release_0_4_serve_and_admit_another", &["python3", "xz", "ip", "unshare"]) {
        check_hosts("0.4.0");
    }
}

#[test]
fn the_hosts_of_release_0_5_serve_and_admit_another() {
    if can_mount("the_hosts_of_release_0_5_serve_and_admit_another", &["python3", "xz", "ip", "unshare"]) {
        check_hosts("0.5.0");
    }
}

/// Its chunk row has format 3.
#[test]
fn blocks_that_release_0_4_has_given_up_stay_errors() -> Result<()> {
    if !can_mount("blocks_that_release_0_4_has_given_up_stay_errors", &PROGRAMS) {
        return Ok(());
    }
    let mut site = unpacked("0.4.0", "given-up");
    site.launch(&["metadata-1", "storage-1"], &holdfast()?)?;
    until("the gate of an old cluster", LIMIT, || site.admin(&["upgrade", "finalize", "--yes"]))?;
    let at = site.mount("main", &holdfast()?, "main", "ro")?;
    assert_eq!(crate::given_up::blocks(&at.join("file"), 0), "ExE");
    site.stop("main")
}
