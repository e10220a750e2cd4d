//! Several clusters in one repository: who prunes what, a source that is rebuilt, and two sites that both go on.

use crate::history::{obey, read};
use crate::standby::wait_for_finding;
use anyhow::ensure;
use holdfast_tests::command::{holdfast, quote, shell};
use holdfast_tests::lab::Lab;
use holdfast_tests::{can_mount, until};
use serde_json::{Value, json};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(180);

/// Both outputs of an admin command that must succeed.
fn said(lab: &Lab, line: &str) -> String {
    let command = format!("{} admin --cluster {} {line} 2>&1", quote(holdfast().expect("built")), quote(lab.file()));
    shell(&command, LIMIT).expect(line)
}

fn has_finding(lab: &Lab, code: &str) -> bool {
    lab.status().expect("a status")["findings"].to_string().contains(code)
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a text")
}

#[test]
fn a_standby_names_the_volume_that_has_replaced_its_source_and_a_fork_is_a_finding() {
    if !can_mount("descent::a_standby_names_the_volume_that_has_replaced_its_source_and_a_fork_is_a_finding", &[]) {
        return;
    }
    let (mut first, mut second, mut rebuilt) = (Lab::start(1, 1), Lab::start(1, 1), Lab::start(1, 1));
    let url = second.folder().join("backups").display().to_string();
    let back_up = |lab: &Lab, volume: &str| lab.json(&format!("backup create {volume} {url}"));
    first.run("volume create db");
    first.within("db", "echo old > file");
    let original = back_up(&first, "db");
    second.run(&format!("standby create db --from {url} --every 1s"));
    assert_eq!(second.json("standby wait db")["newer_backup"], Value::Null);

    // Under another name it may be a copy for tests.
    rebuilt.run(&format!("backup restore {url} db --as trial"));
    let trial = back_up(&rebuilt, "trial");
    assert_eq!(trial["restored_from"], original["volume_id"]);
    assert_eq!(second.json("standby wait db")["newer_backup"], trial["id"]);
    wait_for_finding(&second, "standby_source_in_doubt", text(&trial["volume_id"]));

    rebuilt.run(&format!("backup restore {url} db"));
    rebuilt.within("db", "echo new > file");
    let newest = back_up(&rebuilt, "db");
    let source = format!("--source {} --replace db", text(&newest["volume_id"]));
    second.refuses("standby wait db", &source);
    for lab in [&first, &second] {
        lab.refuses(&format!("backup restore {url} db --as stale"), text(&newest["volume_id"]));
    }
    second.refuses(&format!("standby create db --from {url} --source 00000000/1 --replace"), "keeps its source");
    let kept = obey(&second, "standby_failed")["kept_snapshot"].clone();
    assert_eq!(second.json("standby wait db")["backup"], newest["id"]);
    assert_eq!(read(&mut second, "db", "cat file"), "new\n");
    assert_eq!(read(&mut second, text(&kept), "cat file"), "old\n");
    assert!(!has_finding(&second, "standby_"));
    let restored = second.json(&format!("backup restore {url} db --as fresh"));
    assert_eq!(restored["backup"]["id"], newest["id"], "a standby's name means its source");
    let of_kept = back_up(&second, text(&kept));
    assert_eq!(second.json(&format!("backup restore {url} {} --as kept", text(&kept)))["backup"]["id"], of_kept["id"]);

    // The first site was not lost after all.
    assert!(said(&first, &format!("backup create db {url}")).contains("has the same history"));
    rebuilt.run(&format!("schedule set db --backups daily=1 --to {url}"));
    wait_for_finding(&rebuilt, "volume_forked", text(&original["volume_id"]));
    rebuilt.run("schedule clear db");
    obey(&first, "volume_forked");
    first.run("standby wait db");
    assert!(!has_finding(&first, "volume_forked"));
    assert_eq!(read(&mut first, "db", "cat file"), "new\n");
    back_up(&rebuilt, "db");
    assert!(!has_finding(&rebuilt, "volume_forked"));

    // The follower cannot apply a backup whose data is out of reach, but the list has it.
    let point = second.json("standby wait db")["backup"].clone();
    let away = format!("{url}.away");
    shell(&format!("mv {url} {away}"), LIMIT).expect("moved");
    rebuilt.within("db", "echo newer > file");
    let unapplied = rebuilt.json(&format!("backup create db {away}"));
    shell(&format!("rm {away}/packs/*; mv {away} {url}"), LIMIT).expect("moved");
    let promoted = second.json("standby promote db");
    assert_eq!([&promoted["backup"], &promoted["newer_backup"]], [&point, &unapplied["id"]]);
}

#[test]
fn rules_expire_only_the_backups_of_their_own_cluster_and_schedule() {
    let (production, staging) = (Lab::start(1, 1), Lab::start(1, 1));
    let url = production.folder().join("backups").display().to_string();
    let back_up = |lab: &Lab| lab.json(&format!("backup create main {url}"));
    let [precious, _, old, last] = [&production, &production, &staging, &staging].map(back_up);
    let prune = format!("backup prune {url} --keep-last 1");
    let error = shell(&format!("! env -u HOLDFAST_CLUSTER {} {prune} 2>&1", quote(holdfast().expect("built"))), LIMIT);
    assert!(error.expect("refused").contains("several clusters"));
    assert_eq!(staging.json(&prune)["removed"], json!([old["id"]]));
    staging.run("volume delete main --now");
    staging.run(&format!("backup prune {url} {}", text(&last["id"])));
    assert_eq!(staging.json(&format!("{prune} --volume main"))["removed"], json!([]), "the name is another cluster's");
    let mistyped = format!("! {} admin --cluster {url}.toml {prune} 2>&1", quote(holdfast().expect("built")));
    assert!(shell(&mistyped, LIMIT).expect("refused").contains("nothing was removed"), "only production has backups");
    let owner = format!("manual:{}", &text(&precious["volume_id"])[..8]);
    let expected = format!("{} of main, taken {}, owner {owner}\n", text(&precious["id"]), text(&precious["taken_at"]));
    assert_eq!(staging.run(&format!("{prune} --owner {owner} --dry-run")), format!("would remove backup {expected}"));

    // Two targets are one repository, and each has a schedule of the metadata.
    let await_metadata_backups = |is_enough: &dyn Fn(&[Value]) -> bool| {
        until("backups of the metadata", LIMIT, || {
            let mut all = production.json(&format!("backup list {url}")).as_array().cloned().expect("a list");
            all.retain(|backup| backup["volume"] == ".metadata");
            ensure!(is_enough(&all), "{all:?}");
            Ok(all)
        })
        .expect("in time")
    };
    for (target, rules) in [("yearly", "monthly=12"), ("often", "1s=1")] {
        production.run(&format!("schedule target set {target} {url}"));
        production.run(&format!("schedule metadata {rules} --to {target}"));
        await_metadata_backups(&|all| !all.is_empty());
    }
    let is_third_run =
        |backup: &Value| text(&backup["labels"]["holdfast.io/run"]).parse::<u64>().expect("a number") > 2;
    let all = await_metadata_backups(&|all| all.iter().any(is_third_run));
    assert_eq!(all[0]["labels"]["holdfast.io/scheduled-by"], "yearly", "{all:?}");
    assert_eq!(production.json(&prune)["removed"], json!([precious["id"]]));
}
