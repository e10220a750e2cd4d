//! An operator's daily work in the web console, in Chromium, and who is refused it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::browser::CHROMIUM;
use holdfast_tests::command::must;
use holdfast_tests::console::{Console, api, post, split};
use holdfast_tests::{Cluster, Options, can_mount, until};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(60);
pub const ALLOW: &[&str] = &["--allow-changes"];
/// The name of a volume and of a snapshot. It looks like an option, markup and a query.
const ODD: &str = "--from=<img id=injected src=x>&a";
/// A valid request for each action. The last seven need the role administrator.
const REQUESTS: [&str; 13] = [
    "create-volume?name=refused",
    "resize-volume?volume=db&bytes=1GiB",
    "take-snapshot?volume=db&name=refused",
    "clone-snapshot?volume=db&snapshot=kept&name=refused",
    "delete-snapshot?volume=db&snapshot=kept&confirm=kept",
    "set-schedule?volume=db&snapshots=hourly%3D1",
    "back-up?volume=db&to=default",
    "restore-backup?volume=db&target=default&backup=0&name=refused",
    "accept-backup?volume=db&target=default&volume_id=0&confirm=db",
    "accept-standby?volume=db&confirm=db",
    "promote-standby?volume=db&confirm=db",
    "drain-node?node=1&confirm=storage-1",
    "undrain-node?node=1",
];

/// Whether the middle of a notice is in the window, with no part of the view behind it.
const NOTHING_IS_BEHIND_THE_NOTICE: &str = "(({ x, y, width, height }) => {
    const stack = document.elementsFromPoint(x + width / 2, y + height / 2);
    return stack.length > 0 && !stack.some((element) => element.closest('main'));
})(document.querySelector('.notice').getBoundingClientRect())";

/// Three nodes for two replicas, and a volume `db` with 2 MiB of data.
fn start_cluster() -> Cluster {
    let options = Options { metadata: 1, storage: 3, replicas: 2, groups: Some(8), ..Options::default() };
    let cluster = Cluster::start(&options).expect("healthy");
    let files = cluster.folder().join("files");
    std::fs::create_dir(&files).and_then(|()| std::fs::write(files.join("data"), vec![7; 2 << 20])).expect("written");
    cluster.admin(&["volume", "import", "db", text(&files)]).expect("imported");
    cluster
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

fn admin(cluster: &Cluster, words: &[&str]) -> Value {
    cluster.admin_json(&[&["--json"], words].concat(), LIMIT).expect("JSON").0
}

/// Clicks an action's button within an element.
#[track_caller]
pub fn begin(console: &mut Console, within: &str, action: &str) {
    console.click(&format!("{within} [data-action={action}]"));
    console.shows("dialog[open]", &[]);
}

/// Fills in the open dialog, and presses Enter.
#[track_caller]
pub fn submit(console: &mut Console, fields: &[(&str, &str)]) {
    for (name, value) in fields {
        console.browser.fill(&format!("dialog [name={name}]"), value).expect("filled in");
    }
    console.press(&["Enter"]);
}

/// Waits until the dialog has closed and the latest action has succeeded, and closes its notice.
#[track_caller]
pub fn succeeds(console: &mut Console) {
    console.holds("!document.querySelector('dialog').open");
    has_outcome(console, "done", "");
    console
        .browser
        .evaluate("document.querySelectorAll('.notice .close').forEach((one) => one.click())")
        .expect("closed");
}

#[track_caller]
pub fn has_outcome(console: &Console, state: &str, message: &str) {
    until("the action's outcome", LIMIT, || {
        let actions = api(&console.url, "actions")?;
        let last = actions.as_array().and_then(|all| all.last()).unwrap_or(&Value::Null);
        ensure!(
            last["state"] == state && last["message"].as_str().is_some_and(|text| text.contains(message)),
            "{last}"
        );
        Ok(())
    })
    .expect("it ends so");
}

#[track_caller]
pub fn is_refused(console: &Console, request: &str, status: u16, reason: &str) {
    let reply = post(&console.url, request).expect("answered");
    assert!(
        reply.0 == status && reply.1["error"].as_str().is_some_and(|text| text.contains(reason)),
        "{request}: {reply:?}"
    );
}

#[test]
fn an_operator_does_the_daily_work_in_the_console() {
    if !can_mount("console_actions::an_operator_does_the_daily_work_in_the_console", &[CHROMIUM, "mkfifo"]) {
        return;
    }
    let cluster = start_cluster();
    let mut console = Console::start(&cluster, ALLOW).expect("started");
    a_volume_is_created_and_resized(&mut console, &cluster);
    a_snapshot_is_taken_cloned_and_deleted(&mut console, &cluster);
    a_backup_shows_that_it_runs_and_its_outcome(&mut console, &cluster);
    the_list_shows_how_each_volume_is_protected(&mut console, &cluster);
    a_node_is_drained_and_put_back(&mut console, &cluster);
    assert_eq!(console.browser.problems(), [""; 0]);
}

fn a_volume_is_created_and_resized(console: &mut Console, cluster: &Cluster) {
    console.open("volumes");
    begin(console, "main", "create-volume");
    submit(console, &[("name", ODD), ("bytes", "much"), ("replicas", "1")]);
    console.shows("dialog .error", &["\"much\""]);
    submit(console, &[("bytes", " 10 gib ")]);
    succeeds(console);
    let created = admin(cluster, &["volume", "info", "--", ODD]);
    assert_eq!((created["bytes_limit"].as_u64(), created["replicas"].as_u64()), (Some(10 << 30), Some(1)));

    console.open("volumes?name=db");
    begin(console, "main", "resize-volume");
    submit(console, &[("bytes", "1 MiB")]);
    console.shows("dialog", &["below what the volume uses", "Type db to confirm"]);
    assert_eq!(admin(cluster, &["volume", "info", "db"])["bytes_limit"], Value::Null);
    submit(console, &[("confirm", "db")]);
    succeeds(console);
    assert_eq!(admin(cluster, &["volume", "info", "db"])["bytes_limit"], 1 << 20);
    begin(console, "main", "resize-volume");
    submit(console, &[("bytes", "8M")]);
    succeeds(console);
    assert!(admin(cluster, &["volume", "info", "db"])["bytes_limit"].as_u64() >= Some(8_000_000));
}

fn a_snapshot_is_taken_cloned_and_deleted(console: &mut Console, cluster: &Cluster) {
    begin(console, "main", "take-snapshot");
    submit(console, &[("name", ODD)]);
    succeeds(console);
    console.shows("#panel-snapshots", &[ODD, "2 MiB"]);
    begin(console, "main", "clone-snapshot");
    submit(console, &[("name", "trial")]);
    succeeds(console);
    let [source, clone] = ["db", "trial"].map(|name| admin(cluster, &["volume", "info", name])["family"].take());
    assert!(clone.is_u64() && clone == source, "{clone} shares no data with {source}");

    begin(console, "main", "delete-snapshot");
    submit(console, &[("confirm", "db")]);
    console.shows("dialog", &[&format!("Type {ODD} to confirm"), "nothing was changed"]);
    console.holds("document.getElementById('injected') === null");
    let encoded: String = ODD.bytes().map(|byte| format!("%{byte:02X}")).collect();
    is_refused(console, &format!("delete-snapshot?volume=db&snapshot={encoded}"), 400, "Type the name");
    assert_eq!(admin(cluster, &["volume", "info", "db"])["snapshots"][0], ODD);
    submit(console, &[("confirm", ODD)]);
    succeeds(console);
    assert_eq!(admin(cluster, &["volume", "info", "db"])["snapshots"][0], Value::Null);
    console.shows("#panel-actions", &[&format!("Delete snapshot db@{ODD}")]);
    console.holds("document.getElementById('injected') === null");
}

fn a_backup_shows_that_it_runs_and_its_outcome(console: &mut Console, cluster: &Cluster) {
    // The backup waits until the test writes its key.
    let [vault, pipe, key] = ["vault", "pipe", "key"].map(|name| cluster.folder().join(name));
    must(Command::new("mkfifo").arg(&pipe), LIMIT).expect("made");
    cluster.admin(&["schedule", "target", "set", "vault", text(&vault), "--key-file", text(&pipe)]).expect("defined");
    console.shows(".facts", &["Last backup\nnone"]);
    for (secret, state, outcome) in [("right", "done", ", encrypted"), ("wrong", "failed", "key")] {
        begin(console, "main", "back-up");
        submit(console, &[("to", "vault")]);
        console.shows("#notices", &["running", "Back up db to vault"]);
        console.shows(".facts", &["Last backup\nrunning"]);
        is_refused(console, "back-up?volume=db&to=vault", 429, "still running");
        // It outlives its page.
        console.browser.evaluate("window.isOld = true; location.reload()").expect("reloaded");
        console.holds("!window.isOld");
        console.shows("#notices", &["running"]);
        std::fs::write(&pipe, secret).expect("written");
        console.shows("#notices", &[state, outcome]);
        console.holds(NOTHING_IS_BEHIND_THE_NOTICE);
        console.click(".notice .close");
    }
    console.shows(".facts", &["Last backup\n", " ago"]);
    std::fs::write(&key, "right").expect("written");
    assert_eq!(admin(cluster, &["backup", "list", text(&vault), "--key-file", text(&key)])[0]["bytes"], 2 << 20);
    post(&console.url, "back-up?volume=db&to=valut").expect("answered");
    has_outcome(console, "failed", "there is no backup target \"valut\"");
}

fn the_list_shows_how_each_volume_is_protected(console: &mut Console, cluster: &Cluster) {
    let plain = cluster.folder().join("plain");
    let plain = text(&plain);
    cluster.admin(&["snapshot", "create", "trial", "kept"]).expect("taken");
    cluster.admin(&["backup", "create", "trial", plain]).expect("backed up");
    cluster.admin(&["standby", "create", "spare", "--from", plain, "--source", "trial"]).expect("created");
    let rules = ["--snapshots", "hourly=24", "--backups", "daily=7", "--to", plain];
    cluster.admin(&[&["volume", "create", "logs"], &rules[..]].concat()).expect("created");
    cluster.admin(&["volume", "limit", "logs", "--write-rate", "10MiB/s", "--change-rate", "500/s"]).expect("limited");
    console.open("volumes");
    for (volume, column, wanted) in [
        ("logs", "Health", "healthy"),
        ("logs", "Replicas", "2 of 2"),
        ("logs", "Schedules", "snapshots hourly=24"),
        ("logs", "Schedules", "backups daily=7"),
        ("logs", "Last backup", " ago"),
        ("logs", "Rate limits", "writes 10 MiB/s\nchanges 500/s"),
        ("trial", "Rate limits", "none"),
        ("trial", "Snapshots", "1"),
        ("trial", "Last backup", " ago"),
        ("trial", "Schedules", "none"),
        ("injected", "Replicas", "1 of 1"),
        ("injected", "Last backup", "none"),
    ] {
        console.shows(&format!("#panel-volumes tr:has(td a[href*={volume}]) [data-title='{column}']"), &[wanted]);
    }
    let lag = r##"document.querySelector("#panel-volumes tr:has(a[href*=spare]) [data-title='Standby lag']")"##;
    console.holds(&format!(r"/^\d+ (s|min)\b/.test({lag}.innerText)"));
    console.click("#panel-volumes td a[href*=logs]");
    console.shows("#panel-schedules", &["daily=7", plain, "waiting"]);
    console.shows(".facts", &["Rate limits\nwrites 10 MiB/s"]);
    console.open("volumes?name=spare");
    console.shows(".facts", &["follows trial"]);
}

fn a_node_is_drained_and_put_back(console: &mut Console, cluster: &Cluster) {
    let place = |node: usize| admin(cluster, &["storage", "list"])["storage"][node - 1]["place"].take();
    let row = "#panel-storage tbody tr:nth-child(3)";
    console.open("nodes");
    console.shows(&format!("{row} [data-title=Pool]"), &["default"]);
    is_refused(console, "drain-node?node=3&confirm=storage-2", 400, "Type the name");
    assert_eq!(place(3), "in");
    begin(console, row, "drain-node");
    submit(console, &[("confirm", "storage-3")]);
    succeeds(console);
    assert_eq!(place(3), "draining");
    post(&console.url, "drain-node?node=2&confirm=storage-2").expect("answered");
    has_outcome(console, "failed", "would be left for 2 replicas");
    console.shows(row, &["drained"]);
    begin(console, row, "undrain-node");
    console.click("dialog .primary");
    succeeds(console);
    assert_eq!([place(2), place(3)], ["in", "in"]);
}

#[test]
fn changes_need_the_token_the_flag_and_the_role() {
    if !can_mount("console_actions::changes_need_the_token_the_flag_and_the_role", &[CHROMIUM]) {
        return;
    }
    let cluster = start_cluster();
    cluster.admin(&["snapshot", "create", "db", "kept"]).expect("taken");
    // Usage and sessions may change by themselves.
    let state = || {
        let lists = [&["volume", "list"][..], &["snapshot", "list", "--quick"]].map(|words| admin(&cluster, words));
        let rows = lists.iter().flat_map(|list| list.as_array().expect("a list"));
        rows.map(|row| ["name", "bytes_limit"].map(|key| row[key].clone())).collect::<Vec<_>>()
    };
    let before = state();
    let mut console = Console::start(&cluster, &[]).expect("started");

    let (address, _) = split(&console.url).expect("an address");
    console.browser.open(&format!("http://{address}/#volumes")).expect("opened");
    console.shows("body", &["needs its token"]);
    // An address that has lost its last slash still works.
    console.browser.open(&format!("{}#volumes?name=db", console.url.trim_end_matches('/'))).expect("opened");
    console.shows("#header", &["Read-only"]);
    offers(&mut console, "--allow-changes", "");
    REQUESTS.iter().for_each(|request| is_refused(&console, request, 403, "--allow-changes"));
    console.holds("document.cookie === '' && localStorage.length === 0");

    console.replace(&cluster, &credential(&cluster, "observer"), ALLOW);
    console.shows("#header", &["has a new token"]);
    console.open("volumes?name=db");
    offers(&mut console, "the role observer", "");
    REQUESTS.iter().for_each(|request| is_refused(&console, request, 403, "permission denied"));
    assert_eq!(state(), before);

    console.replace(&cluster, &credential(&cluster, "provisioner"), ALLOW);
    console.open("volumes?name=db");
    offers(&mut console, "the role provisioner", "Resize,Take snapshot,Edit,Clone,Delete");
    REQUESTS[6..].iter().for_each(|request| is_refused(&console, request, 403, "needs the role administrator"));
    begin(&mut console, "main", "take-snapshot");
    submit(&mut console, &[("name", "allowed")]);
    succeeds(&mut console);
    assert_eq!(admin(&cluster, &["volume", "info", "db"])["snapshots"][1], "allowed");
    assert_eq!(console.browser.problems(), [""; 0]);
}

/// Creates a credential, and returns its cluster file.
fn credential(cluster: &Cluster, role: &str) -> PathBuf {
    let out = cluster.folder().join(role);
    cluster.admin(&["credential", "create", role, "--role", role, "--out", text(&out)]).expect("created");
    out.join("cluster.toml")
}

/// Waits until the page of `db` has only these buttons enabled, and says why.
#[track_caller]
fn offers(console: &mut Console, reason: &str, labels: &str) {
    console.shows("#panel-volume", &[reason]);
    console.shows("#panel-snapshots", &["kept"]);
    let enabled = "[...document.querySelectorAll('[data-action]:enabled')].map((button) => button.innerText).join()";
    console.holds(&format!("{enabled} === '{labels}'"));
}
