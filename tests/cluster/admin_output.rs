//! What `holdfast admin` prints: JSON from every command, and tables and progress bars on a terminal.

use holdfast_tests::cluster::free_address;
use holdfast_tests::command::{holdfast, must, quote};
use holdfast_tests::{Cluster, Options, can_mount};
use serde_json::{Value, json};
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);

/// What a command shows on a terminal.
fn on_terminal(cluster: &Cluster, words: &str) -> String {
    let line = format!("stty cols 120; {} admin {words}", quote(holdfast().expect("built")));
    let mut script = Command::new("script");
    script.args(["-qec", &line, "/dev/null"]).env("TERM", "xterm").env("HOLDFAST_CLUSTER", cluster.file());
    must(&mut script, LIMIT).expect(words)
}

/// The leader records its findings at times of its own, so one of them may follow the deletion.
fn the_last_event_is_the_deletion_or_a_later_one(cluster: &Cluster) {
    let events = |words: &[&str]| -> Vec<Value> {
        serde_json::from_str(&cluster.admin(words).expect("listed")).expect("a list of events")
    };
    let last = events(&["events", "--last", "1", "--json"]);
    let [last] = &last[..] else { panic!("not one event: {last:?}") };
    let all = events(&["events", "--json"]);
    let is_deletion = |event: &Value| event["code"] == "volume_deleted" && event["subject"] == "volume db";
    let Some(deletion) = all.iter().position(is_deletion) else { panic!("no deletion in {all:?}") };
    let is_last = |event: &Value| event["code"] == last["code"] && event["message"] == last["message"];
    assert!(all[deletion..].iter().any(is_last), "{last} precedes the deletion in {all:?}");
}

#[test]
fn every_command_prints_json_and_a_terminal_gets_progress_bars() {
    if !can_mount("every_command_prints_json_and_a_terminal_gets_progress_bars", &["script"]) {
        return;
    }
    let options = Options { metadata: 1, storage: 2, replicas: 1, groups: Some(8), ..Options::default() };
    let cluster = Cluster::start(&options).expect("healthy");
    let (backup, address) = (cluster.folder().join("backup").display().to_string(), free_address().expect("a port"));
    let check = |line: &str, pointer: &str, wanted: Value| {
        let words: Vec<&str> = line.split(' ').chain(["--json"]).collect();
        let (answer, _) = cluster.admin_json(&words, LIMIT).expect(line);
        assert_eq!(answer.pointer(pointer), Some(&wanted), "{line}: {answer}");
    };
    check("volume create db --bytes 1M", "/bytes_used", json!(0));
    check("volume limit db --inodes 7", "/inodes_limit", json!(7));
    check("volume open db --open exclusive", "/open", json!("exclusive"));
    check("volume browse-snapshots db on", "/browse_snapshots", json!(true));
    check("volume info db", "/browse_snapshots", json!(true));
    check("volume list", "/1/bytes_limit", json!(1 << 20));
    check("volume info db", "/mounts", json!([]));
    assert_eq!(cluster.admin(&["volume", "list"]).expect("listed"), "main\ndb\n", "scripts get only names");
    assert!(on_terminal(&cluster, "volume list").contains("0 B of 1.0 MiB (0 %)"));
    check("volume prune --node none", "", json!([]));
    check("volume delete db", "/deleted", json!(true));
    the_last_event_is_the_deletion_or_a_later_one(&cluster);
    check("fence --volume main", "", json!([]));
    check("upgrade finalize", "/changed", json!(false));
    check(&format!("metadata backup {backup}"), "/confirmed", json!(true));
    check(&format!("metadata verify {backup}"), "/backup/file", json!(backup));
    check("metadata proceed --without 9", "/proceeded", json!([]));
    check("storage recover", "/restarted", json!(0));
    check(&format!("storage add 3 {address}"), "/address", json!(address));
    check("storage list", "/storage/1/id", json!(2));

    for (words, bar) in
        [("scrub --now", "scrub, groups ["), ("fsck", "data ["), ("storage drain 2 --wait", "drain, groups [")]
    {
        let shown = on_terminal(&cluster, words);
        assert!(shown.contains(bar) && (words.contains("drain") || shown.contains("ends at")), "{shown}");
    }
    check("storage remove 2 --wait", "/place", json!("gone"));
    check(&format!("metadata add 2 {address}"), "/place", json!("joining"));
    check("metadata remove 2", "/place", json!("gone"));
}
