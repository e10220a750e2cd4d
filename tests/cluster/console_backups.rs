//! Backups in the web console, in Chromium: schedules, restores through failures, and held backups and standbys.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use holdfast_tests::browser::CHROMIUM;
use holdfast_tests::cluster::free_address;
use holdfast_tests::command::{find, quote, shell};
use holdfast_tests::console::{Console, api, post};
use holdfast_tests::lab::Lab;
use holdfast_tests::process::Process;
use holdfast_tests::{can_mount, skip, until};
use serde_json::{Value, json};

use crate::console_actions::{ALLOW, begin, has_outcome, is_refused, submit, succeeds};
use crate::history::read;
use crate::lost_block::lose_block;
use crate::restored_data::restore;

const LIMIT: Duration = Duration::from_secs(120);
const KEY_ID: &str = "KEYID0123456789";
const SECRET_KEY: &str = "the-secret-access-key";
const PASSPHRASE: &str = "the-backups-passphrase";
/// The directories fill a restore's first window, so it reports progress before it needs the large file.
const FILES: &str = "seq 100000 > a; seq 520 | sed s/^/d/ | xargs mkdir; head -c 3M /dev/urandom > z";
const NEWEST: &str = "#panel-backups tbody tr:first-child";

/// What the way to the S3 server does.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    Open,
    /// A connection waits once it has carried 1 MiB to the client.
    Stalls,
    Closed,
    /// It refuses each request with a page that repeats the request, as a proxy may.
    Repeats,
}

/// A relay in front of the S3 server.
#[derive(Clone)]
struct Relay(Arc<(Mutex<Way>, Condvar)>);

impl Relay {
    fn start(listener: TcpListener, server: String) -> Self {
        let relay = Self(Arc::new((Mutex::new(Way::Open), Condvar::new())));
        let shared = relay.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (relay, server) = (shared.clone(), server.clone());
                std::thread::spawn(move || relay.serve(client, &server));
            }
        });
        relay
    }

    fn set(&self, way: Way) {
        *self.0.0.lock().expect("no panic") = way;
        self.0.1.notify_all();
    }

    fn serve(&self, mut client: TcpStream, server: &str) -> std::io::Result<()> {
        let (way, changed) = &*self.0;
        let mut buffer = vec![0; 64 << 10];
        let at_first = *way.lock().expect("no panic");
        if at_first == Way::Repeats {
            let length = client.read(&mut buffer)?;
            let request = String::from_utf8_lossy(&buffer[..length]);
            let header = request.lines().find(|line| line.contains(KEY_ID)).expect("it is signed");
            write!(client, "HTTP/1.1 403 Forbidden\r\nContent-Length: {}\r\n\r\n{header}", header.len())?;
        }
        if matches!(at_first, Way::Repeats | Way::Closed) {
            return Ok(());
        }
        let mut server = TcpStream::connect(server)?;
        let (mut from, mut to) = (client.try_clone()?, server.try_clone()?);
        std::thread::spawn(move || (std::io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
        let mut carried = 0;
        while let length @ 1.. = server.read(&mut buffer)? {
            carried += length;
            drop(changed.wait_while(way.lock().expect("no panic"), |way| *way == Way::Stalls && carried > 1 << 20));
            client.write_all(&buffer[..length])?;
        }
        client.shutdown(Shutdown::Both)
    }
}

/// Starts an S3 server, and defines the encrypted target `offsite` behind a relay.
fn start_target(lab: &Lab, rclone: &Path) -> (Process, Relay) {
    let [data, key, log] = ["s3", "key", "s3.log"].map(|name| lab.folder().join(name));
    std::fs::create_dir_all(data.join("bucket")).and_then(|()| std::fs::write(&key, PASSPHRASE)).expect("made");
    let address = free_address().expect("free");
    let line = format!("serve s3 --config /dev/null --auth-key {KEY_ID},{SECRET_KEY} --addr {address}");
    let mut server = Process::new("s3", vec![rclone.display().to_string()], &log, lab.janitor());
    server.add_words(&line.split(' ').chain(data.to_str()).collect::<Vec<_>>());
    server.start().expect("started");
    until("the S3 server", LIMIT, || Ok(TcpStream::connect(&address)?)).expect("listens");
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let (endpoint, key) = (listener.local_addr().expect("bound"), key.display());
    lab.run(&format!("schedule target set offsite s3://bucket/a --endpoint http://{endpoint} --key-file {key}"));
    (server, Relay::start(listener, address))
}

fn volumes(lab: &Lab) -> Vec<String> {
    lab.column("volume list", "name")
}

/// The rules of a volume's schedule, and its target.
fn schedule(lab: &Lab, volume: &str) -> Value {
    let tasks = lab.json(&format!("schedule list {volume}"));
    tasks.as_array().expect("a list").iter().map(|task| json!([task["rules"], task["target"]])).collect()
}

#[test]
fn an_operator_schedules_backups_and_restores_one_through_failures() {
    let name = "console_backups::an_operator_schedules_backups_and_restores_one_through_failures";
    let Some(rclone) = std::env::var_os("HOLDFAST_TEST_RCLONE").map(PathBuf::from).or_else(|| find("rclone")) else {
        return skip(name, "rclone is not installed");
    };
    if !can_mount(name, &[CHROMIUM]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let variables = [format!("AWS_ACCESS_KEY_ID={KEY_ID}"), format!("AWS_SECRET_ACCESS_KEY={SECRET_KEY}")];
    let with_keys = ["env", "-i", &variables[0], &variables[1]];
    let metadata = lab.server("metadata-1").expect("ours");
    metadata.terminate(LIMIT).expect("stopped");
    metadata.run_through(&with_keys);
    lab.restart("metadata-1").expect("it leads");
    let files = lab.folder().join("files");
    let sums = shell(&format!("mkdir {0}; cd {0}; {FILES}; cksum a z", quote(&files)), LIMIT).expect("written");
    lab.run(&format!("volume import db {}", files.display()));

    let mut console = Console::start(&lab, ALLOW).expect("started");
    console.process.terminate(LIMIT).expect("stopped");
    console.process.run_through(&with_keys);
    console.restart();
    console.open("backups");
    console.shows("#panel-backups", &["there is none", "schedule target set"]);
    let (_server, relay) = start_target(&lab, &rclone);
    schedules_are_edited(&mut console, &lab);
    a_restore_outlives_its_page_and_is_repeated_after_a_restart(&mut console, &lab, &relay);
    assert_eq!(read(&mut lab, "db-restored", "cksum a z"), sums);
    an_unreachable_target_is_reported_without_its_secrets(&mut console, &lab, &relay);
    a_deleted_volume_comes_back(&mut console, &lab);
    assert_eq!(read(&mut lab, "db", "cksum a z"), sums);
    a_damaged_backup_is_restored_only_as_a_salvage(&mut console, &lab);
    new_rules_do_not_undo_a_change_of_the_target(&mut console, &lab);
    assert_eq!(console.browser.problems(), [""; 0]);
}

fn confirm_schedule(console: &mut Console) {
    console.shows("dialog", &["the new rules do not keep", "Type db to confirm"]);
    submit(console, &[("confirm", "db")]);
    succeeds(console);
}

fn schedules_are_edited(console: &mut Console, lab: &Lab) {
    console.open("volumes?name=db");
    console.shows("#panel-backups", &["offsite (this host finds no repository there)"]);
    begin(console, "main", "set-schedule");
    console.shows("dialog select", &["offsite"]);
    submit(console, &[("snapshots", "often"), ("backups", "daily=7")]);
    console.shows("dialog .error", &["\"often\" is not a rule"]);
    console.inspect("schedule");
    submit(console, &[("snapshots", " hourly=24 ")]);
    confirm_schedule(console);
    assert_eq!(schedule(lab, "db"), json!([["hourly=24", null], ["daily=7", "offsite"]]));
    console.shows(NEWEST, &["offsite", "scheduled"]);
    console.shows("#panel-schedules", &["hourly=24", "daily=7"]);

    // The field that is left alone does not undo a change from elsewhere.
    begin(console, "main", "set-schedule");
    lab.run("schedule set db --backups daily=9");
    submit(console, &[("snapshots", "hourly=2")]);
    confirm_schedule(console);
    assert_eq!(schedule(lab, "db"), json!([["hourly=2", null], ["daily=9", "offsite"]]));
    console.shows("#panel-schedules", &["daily=9"]);
    begin(console, "main", "set-schedule");
    submit(console, &[("snapshots", "none")]);
    succeeds(console);
    assert_eq!(schedule(lab, "db"), json!([["daily=9", "offsite"]]));

    // New rules would prune what the ended schedule has left.
    is_refused(console, "set-schedule?volume=db&snapshots=daily%3D1", 400, "an earlier schedule");
    is_refused(console, "set-schedule?volume=main&backups=daily%3D1", 409, "backups need a target");

    // Only targets can be named.
    let elsewhere = lab.folder().join("elsewhere").display().to_string();
    for request in ["set-schedule?volume=db&backups=daily%3D9&to", "restore-backup?name=a&backup=0&target"] {
        is_refused(console, &format!("{request}={elsewhere}"), 409, "the target is not defined");
    }
    assert_eq!(lab.column("schedule target list", "name"), ["offsite"]);
}

fn a_restore_outlives_its_page_and_is_repeated_after_a_restart(console: &mut Console, lab: &Lab, relay: &Relay) {
    console.inspect("volume");
    begin(console, NEWEST, "restore-backup");
    console.holds("document.querySelector('dialog [name=name]').value === 'db-restored'");
    submit(console, &[("name", "db")]);
    console.shows("dialog .error", &["never overwrites"]);
    console.inspect("restore");
    relay.set(Way::Stalls);
    console.browser.fill("dialog [name=name]", "db-restored").expect("filled in");
    let twice = "[1, 2].forEach(() => document.querySelector('dialog .primary').click())";
    console.browser.evaluate(twice).expect("clicked");
    console.shows("#notices", &["running", "Restore a backup as db-restored"]);
    let again = "restore-backup?volume=db&target=offsite&backup=0000000000000000&name=db-restored";
    is_refused(console, &format!("{again}&confirm=db-restored"), 429, "still running");
    let actions = api(&console.url, "actions").expect("listed").to_string();
    assert_eq!(actions.matches("restore-backup").count(), 1, "{actions}");
    console.browser.evaluate("window.isOld = true; location.reload()").expect("reloaded");
    console.holds("!window.isOld");
    console.holds("(bar => bar?.value > 0 && bar.value < bar.max)(document.querySelector('.notice progress'))");
    console.shows(NEWEST, &["offsite"]);
    console.inspect("progress");

    console.process.kill().expect("killed");
    console.shows("#notices", &["unknown"]);
    console.restart();
    console.open("backups");
    console.shows("#panel-backups", &["The restore as db-restored has not finished", "Show backups"]);
    console.inspect("unfinished");
    assert!(!volumes(lab).contains(&"db-restored".into()));
    console.click("#panel-backups .actions a");
    begin(console, NEWEST, "restore-backup");
    // This process cannot tell whether another one is still restoring under that name.
    console.holds("document.querySelector('dialog [name=name]').value === 'db-restored-2'");
    let before = volumes(lab);
    submit(console, &[("name", "db-restored")]);
    console.shows("dialog", &["may still be running elsewhere", "Type db-restored to confirm"]);
    assert_eq!(volumes(lab), before);
    submit(console, &[("confirm", "db-restored")]);
    console.shows("#notices", &["running"]);
    relay.set(Way::Open);
    console.shows("#notices", &["done", "as volume db-restored", "give it schedules"]);
    console.inspect("restored");
    assert_eq!(volumes(lab), ["main", "db", "db-restored"]);
    console.click(".notice .close");
}

fn an_unreachable_target_is_reported_without_its_secrets(console: &mut Console, lab: &Lab, relay: &Relay) {
    for (way, cause) in [(Way::Closed, "check the endpoint"), (Way::Repeats, "[hidden]")] {
        relay.set(way);
        begin(console, NEWEST, "restore-backup");
        submit(console, &[("name", "failed")]);
        has_outcome(console, "failed", cause);
        console.browser.evaluate("document.querySelector('dialog').close()").expect("closed");
        console.shows("#panel-actions", &["failed", cause]);
        console.shows("#panel-backups", &["Cannot read the target offsite", cause]);
    }
    console.inspect("unreachable");
    let reply = post(&console.url, &format!("back-up?volume=db&to=s3://{KEY_ID}:{SECRET_KEY}@bucket")).expect("sent");
    let feeds = ["backups", "backups?volume=db", "actions", "targets", "protection", "status", "events"];
    for answer in feeds.map(|path| api(&console.url, path).expect(path)).into_iter().chain([reply.1]) {
        let text = answer.to_string();
        assert!(!answer.is_null() && ![KEY_ID, SECRET_KEY, PASSPHRASE].iter().any(|one| text.contains(one)), "{text}");
    }
    assert_eq!(volumes(lab), ["main", "db", "db-restored"]);
    relay.set(Way::Open);
    console.holds("!document.querySelector('#panel-backups .callout')");
}

fn a_deleted_volume_comes_back(console: &mut Console, lab: &Lab) {
    lab.run("volume delete db --now");
    console.open("backups");
    console.shows(NEWEST, &["db", "deleted"]);
    console.inspect("backups");
    console.click(&format!("{NEWEST} .actions a"));
    console.shows("#panel-volume", &["There is no volume of this name"]);
    // Each panel has its own feed. Until this one is refreshed, its dialog offers a name beside the live volume's.
    console.shows(NEWEST, &["deleted"]);
    console.inspect("deleted");
    begin(console, NEWEST, "restore-backup");
    console.press(&["Enter"]);
    has_outcome(console, "done", "as volume db:");
    console.shows("#panel-volume", &["Replicas"]);
    // These are the backups of the former volume.
    console.shows(NEWEST, &["deleted"]);
}

fn a_damaged_backup_is_restored_only_as_a_salvage(console: &mut Console, lab: &Lab) {
    let packs = quote(lab.folder().join("s3/bucket/a/packs"));
    let damage = "dd if=/dev/zero bs=1k seek=2000 count=1 conv=notrunc status=none";
    shell(&format!("for pack in $(find {packs} -type f -size +2M); do {damage} of=$pack; done"), LIMIT).expect("done");
    begin(console, NEWEST, "restore-backup");
    submit(console, &[("name", "rest")]);
    has_outcome(console, "failed", "cannot restore backup");
    console.browser.evaluate("document.querySelector('dialog').close()").expect("closed");
    assert!(!volumes(lab).contains(&"rest".into()));

    begin(console, NEWEST, "restore-backup");
    console.click("dialog [name=salvage]");
    submit(console, &[("name", "rest")]);
    console.shows("#notices", &["done, with holes", "holes in place of lost data: /z", "Open rest"]);
    console.holds("!document.querySelector('dialog').open");
    console.inspect("salvaged");
    assert!(volumes(lab).contains(&"rest".into()));
}

fn new_rules_do_not_undo_a_change_of_the_target(console: &mut Console, lab: &Lab) {
    lab.run(&format!("schedule target set spare {}", lab.folder().join("spare").display()));
    lab.run("schedule set db --backups daily=9 --to offsite");
    console.shows("#panel-schedules", &["daily=9"]);
    begin(console, "main", "set-schedule");
    lab.run("schedule set db --to spare");
    submit(console, &[("backups", "daily=8")]);
    confirm_schedule(console);
    assert_eq!(schedule(lab, "db"), json!([["daily=8", "spare"]]));
}

#[test]
fn a_partial_backup_is_no_failure_and_belongs_to_the_repositorys_owner() {
    let name = "console_backups::a_partial_backup_is_no_failure_and_belongs_to_the_repositorys_owner";
    if !can_mount(name, &[CHROMIUM]) {
        return;
    }
    let lab = lose_block(2);
    let repository = lab.folder().join("backups");
    let url = repository.to_str().expect("text");
    lab.admin(&["schedule", "target", "set", "vault", url]).expect("defined");
    lab.admin(&["schedule", "set", "main", "--backups", "daily=1", "--to", "vault"]).expect("scheduled");
    let mut console = Console::start(&lab, ALLOW).expect("started");
    console.open("volumes?name=main");
    console.shows("#panel-schedules", &["partial", "/dir/rotten"]);
    console.holds("!document.querySelector('#panel-schedules').innerText.includes('failed')");
    lab.admin(&["schedule", "clear", "main"]).expect("cleared");

    let repository = quote(&repository);
    shell(&format!("rm -rf {repository}/running; chown -R 900:900 {repository}"), LIMIT).expect("given away");
    begin(&mut console, "main", "back-up");
    submit(&mut console, &[("to", "vault")]);
    has_outcome(&console, "partial", "/dir/rotten");
    console.shows(NEWEST, &["partial", "manual"]);
    console.inspect("partial");
    assert_eq!(shell(&format!("find {repository} ! -user 900"), LIMIT).expect("searched"), "");
    assert_eq!(console.browser.problems(), [""; 0]);
}

#[test]
fn an_operator_decides_held_standbys_and_a_held_backup() {
    if !can_mount("console_backups::an_operator_decides_held_standbys_and_a_held_backup", &[CHROMIUM]) {
        return;
    }
    let (mut first, mut second) = (Lab::start(1, 1), Lab::start(1, 1));
    let [url, saved] = ["backups", "saved"].map(|name| second.folder().join(name).display().to_string());
    second.run(&format!("schedule target set vault {url}"));
    first.within("main", "echo old > old");
    first.run(&format!("metadata backup {saved}"));
    first.within("main", "echo later > later");
    let held = first.json(&format!("backup create main {url}"))["id"].as_str().expect("an id").to_owned();
    for standby in ["follows", "stays"] {
        second.run(&format!("standby create {standby} --from vault --source main --every 1s"));
        second.run(&format!("standby wait {standby}"));
    }
    restore(&mut first, &saved);
    let newest = first.json(&format!("backup create main {url}"))["id"].clone();

    let mut console = Console::start(&second, ALLOW).expect("started");
    console.open("overview");
    console.shows("#panel-health", &["Decide on the page of follows", "Decide on the page of stays"]);
    console.inspect("findings");
    console.click("#panel-health .decide[href*=follows]");
    console.shows(".held", &["This standby is held", &held, "a metadata restore"]);
    console.inspect("standby");
    for action in ["accept-standby", "promote-standby"] {
        is_refused(&console, &format!("{action}?volume=follows&seen=0&confirm=follows"), 409, "has changed");
        is_refused(&console, &format!("{action}?volume=follows&seen={held}"), 400, "Type the name");
    }
    begin(&mut console, ".held", "accept-standby");
    submit(&mut console, &[("confirm", "follows")]);
    succeeds(&mut console);
    assert_eq!(second.json("standby wait follows")["backup"], newest);
    console.holds("!document.querySelector('#panel-volume .held')");

    console.open("volumes?name=stays");
    console.shows("#title-volume", &["stays"]);
    begin(&mut console, ".held", "promote-standby");
    console.click("dialog .primary");
    console.shows("dialog", &["writable as its source was at", "Type stays to confirm"]);
    console.inspect("promote");
    submit(&mut console, &[("confirm", "stays")]);
    succeeds(&mut console);
    assert_eq!(second.within("stays", "echo new > new; cat later new"), "later\nnew\n");

    a_held_backup_is_released(&mut console, &second, &url, &held);
    assert_eq!(console.browser.problems(), [""; 0]);
}

fn a_held_backup_is_released(console: &mut Console, lab: &Lab, url: &str, held: &str) {
    let listed = || lab.json(&format!("backup list {url}"))[0].take();
    console.open("backups");
    console.shows(NEWEST, &["main", "other cluster", "held"]);
    console.click(&format!("{NEWEST} .actions a"));
    console.shows(".held", &["A backup in vault is held", held]);
    console.inspect("held");
    let id = listed()["volume_id"].as_str().expect("an id").to_owned();
    let request = format!("accept-backup?volume=main&target=vault&volume_id={id}");
    is_refused(console, &format!("{request}&seen={held}"), 400, "Type the name");
    post(&console.url, &format!("{request}&seen=0&confirm=main")).expect("answered");
    has_outcome(console, "failed", "has changed");
    let misnamed = format!("accept-backup?volume=stays&target=vault&volume_id={id}&seen={held}&confirm=stays");
    post(&console.url, &misnamed).expect("answered");
    has_outcome(console, "failed", "no backup of a volume \"stays\"");
    assert_eq!(listed()["held"], true);
    begin(console, ".held", "accept-backup");
    console.shows("dialog", &["another cluster's volume", &id]);
    console.inspect("accept");
    submit(console, &[("confirm", "main")]);
    succeeds(console);
    assert_eq!(listed()["held"], false);
    console.holds("!document.querySelector('#panel-backups').innerText.includes('held')");
}
