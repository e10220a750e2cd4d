//! A volume with one replica beside one with three: its space, its backup, and the loss of a node.

use anyhow::ensure;
use holdfast_tests::command::{quote, shell};
use holdfast_tests::mount::Wanted;
use holdfast_tests::{Cluster, Options, can_mount, until};
use serde_json::{Value, json};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);

pub fn json(cluster: &Cluster, line: &str) -> Value {
    let words: Vec<&str> = line.split(' ').chain(["--json"]).collect();
    serde_json::from_str(&cluster.admin(&words).expect(line)).expect("JSON")
}

/// Runs a script in a new mount of a volume.
pub fn within(cluster: &mut Cluster, volume: &str, script: &str) -> String {
    let number = cluster.prepare_mount_of(&Wanted { volume, ..Wanted::default() }).expect("prepared");
    cluster.mounted(number).restart().expect("mounted");
    let said = shell(&format!("cd {} && {script}", quote(cluster.mounted(number).path())), LIMIT).expect(script);
    cluster.mounted(number).unmount().expect("unmounts");
    said.trim().to_owned()
}

#[test]
fn a_volume_with_one_replica_stores_one_copy_and_fails_alone() {
    if !can_mount("replicas::a_volume_with_one_replica_stores_one_copy_and_fails_alone", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options { metadata: 1, groups: Some(4), ..Options::default() }).expect("healthy");
    let created = json(&cluster, "volume create scratch --replicas 1");
    assert_eq!((&created["replicas"], &created["groups"]), (&json!(1), &json!(4)));
    // Four chunks, so one in each group.
    let fill = "truncate -s 12M file && for at in 0 4 8 12; do echo $at | dd of=file bs=1M seek=$at conv=notrunc,fsync \
                status=none; done";
    let sum = within(&mut cluster, "scratch", &format!("{fill} && echo small > small && md5sum file"));
    let checked = json(&cluster, "fsck");
    assert_eq!((&checked["groups"], &checked["chunks"]), (&json!(8), &json!(5)), "{checked}");
    let size =
        |cluster: &mut Cluster, volume| within(cluster, volume, "stat -f -c %b .").parse::<u64>().expect("blocks");
    assert_eq!(size(&mut cluster, "scratch") / 3, size(&mut cluster, "main"));

    let url = cluster.folder().join("backups").display().to_string();
    json(&cluster, &format!("backup create scratch {url}"));
    json(&cluster, &format!("backup restore {url} --as copy"));
    assert_eq!(json(&cluster, "volume info copy")["replicas"], 1);
    assert_eq!(within(&mut cluster, "copy", "md5sum file"), sum);
    json(&cluster, "volume delete copy --now");

    cluster.server("storage-2").expect("known").kill().expect("killed");
    until("the status to name the volume", LIMIT, || {
        let status = cluster.status()?;
        let findings = status["findings"].as_array().into_iter().flatten();
        let blocked = findings.filter(|finding| finding["code"].as_str().is_some_and(|code| code.ends_with("blocked")));
        ensure!(blocked.map(|finding| &finding["subject"]).eq([&json!("volume scratch")]), "{status}");
        Ok(())
    })
    .expect("in time");
    assert_eq!(within(&mut cluster, "main", &format!("{fill} && md5sum file")), sum);
    cluster.restart("storage-2").expect("restarted");
    assert_eq!(within(&mut cluster, "scratch", "md5sum file"), sum);
    cluster.wait_healthy(LIMIT).expect("healthy");
    json(&cluster, "volume delete scratch --now");
    until("the volume to be purged", LIMIT, || {
        ensure!(cluster.admin_json(&["fsck", "--quick", "--json"], LIMIT)?.0["chunks"] == 4);
        Ok(())
    })
    .expect("in time");
}
