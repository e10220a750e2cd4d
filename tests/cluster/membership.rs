//! Adding and removing metadata servers under load: no call fails, and no acknowledged data is lost.

use holdfast_tests::cluster::free_address;
use holdfast_tests::lab::Lab;
use holdfast_tests::load::Load;
use holdfast_tests::{Cluster, Options, can_mount, until};
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// The ids of the voting metadata servers, according to `admin status`.
fn voters(cluster: &Cluster) -> Vec<u64> {
    let status = cluster.status().expect("a status");
    let servers = status["metadata"].as_array().expect("a list");
    let votes = servers.iter().filter(|server| server["place"] == "voter");
    votes.filter_map(|server| server["id"].as_u64()).collect()
}

#[test]
fn a_lost_metadata_server_is_replaced_under_load() {
    let name = "a_lost_metadata_server_is_replaced_under_load";
    if !can_mount(name, &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let load = Load::start(&at, "load").expect("starts");
    load.wait_for(100).expect("acknowledged");
    // The server and its disk are lost permanently.
    let lost = cluster.leader_of(1).expect("a leader exists");
    let old = lost.rsplit('-').next().expect("a number").to_string();
    cluster.server(&lost).expect("ours").kill().expect("killed");
    let folder = cluster.folder().join("cluster");
    std::fs::remove_dir_all(folder.join(&lost).join("data")).expect("wiped");
    let said = cluster.admin(&["metadata", "replace", &old, "4", &free_address().expect("a port")]).expect("on record");
    assert!(said.contains("metadata-4"), "{said}");
    cluster.forget(&lost);
    cluster.start_more("metadata-4", "config.toml").expect("joins");
    cluster.wait_healthy(LIMIT).expect("whole again");
    let now = voters(&cluster);
    assert!(now.len() == 3 && now.contains(&4) && !now.contains(&old.parse().expect("a number")), "{now:?}");
    load.wait_for(50).expect("goes on");
    // Its leftover files are retired, and a storage node whose configuration names only that server finds the others.
    assert!(cluster.admin(&["metadata", "remove", &old]).expect("tidied up").contains("was removed"));
    assert!(!folder.join(&lost).join("config.toml").exists());
    let file = std::fs::read_to_string(folder.join("cluster.toml")).expect("readable");
    assert!(!file.contains(&format!("id = {old}\n")) && file.contains("id = 4\n"), "{file}");
    name_only(&folder.join("storage-1/config.toml"), old.parse().expect("a number"));
    cluster.server("storage-1").expect("ours").kill().expect("killed");
    cluster.restart("storage-1").expect("finds the leader");
    cluster.wait_healthy(LIMIT).expect("whole again");
    // Stop another original server, so that a majority needs the new one.
    let other = (1..=3).map(|n| format!("metadata-{n}")).find(|name| *name != lost).expect("two are left");
    cluster.server(&other).expect("ours").kill().expect("killed");
    load.wait_for(100).expect("the new server counts towards the majority");
    cluster.restart(&other).expect("comes back");
    // A new mount finds the servers through the file that `replace` wrote.
    let second = cluster.mount().expect("mounted again");
    cluster.mounted(second).unmount().expect("unmounts");
    let report = load.stop();
    assert_eq!(report.errors(), Vec::<String>::new());
    assert_eq!(report.missing(), Vec::<String>::new());
    // A third server on the leader's own host leaves cleanly.
    let leader = cluster.leader().expect("a leader exists");
    let id = leader.rsplit('-').next().expect("a number").to_string();
    cluster.admin(&["metadata", "remove", &id]).expect("out");
    until("the server exits by itself", LIMIT, || {
        let server = cluster.server(&leader)?;
        anyhow::ensure!(!server.is_running(), "it still runs");
        Ok(())
    })
    .expect("it is told");
    assert!(cluster.server(&leader).expect("ours").log_tail().contains("removed from the cluster"));
    cluster.forget(&leader);
    assert_eq!(voters(&cluster).len(), 2);
    cluster.mounted(mount).unmount().expect("unmounts");
}

/// Leaves only one server in the list of a cluster file or a storage node's configuration.
fn name_only(file: &Path, server: i64) {
    let mut table: toml::Table = std::fs::read_to_string(file).expect("readable").parse().expect("TOML");
    let servers = table["metadata"].as_array_mut().expect("a list");
    servers.retain(|listed| listed["id"].as_integer() == Some(server));
    assert_eq!(servers.len(), 1);
    std::fs::write(file, table.to_string()).expect("written");
}

#[test]
fn a_follower_refers_callers_to_a_leader_that_they_do_not_know() {
    if !can_mount("membership::a_follower_refers_callers_to_a_leader_that_they_do_not_know", &[]) {
        return;
    }
    let mut lab = Lab::start(3, 1);
    let leaders = [0, 1].map(|shard| lab.leader_of(shard).expect("a leader"));
    let follower = (1..=3).find(|id| !leaders.contains(&format!("metadata-{id}"))).expect("one leads no shard");
    let node = lab.folder().join("cluster/storage-1");
    lab.server("storage-1").expect("ours").kill().expect("killed");
    name_only(&node.join("config.toml"), follower);
    name_only(&lab.file(), follower);
    lab.restart("storage-1").expect("the node finds the leader");
    assert_eq!(lab.column("volume list", "name"), ["main"]);
    assert_eq!(lab.within("main", "echo stored > file && sync file && cat file").trim(), "stored");
}

#[test]
fn a_wiped_metadata_server_refuses_to_start() {
    let name = "a_wiped_metadata_server_refuses_to_start";
    if !can_mount(name, &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let data = cluster.folder().join("cluster/metadata-2/data");
    for (lost, left) in [("shard-1/log", "log of shard 1"), ("", "no START")] {
        cluster.server("metadata-2").expect("ours").kill().expect("killed");
        std::fs::remove_dir_all(data.join(lost)).expect("lost");
        assert!(cluster.restart("metadata-2").is_err(), "it votes again under its old id");
        let said = cluster.server("metadata-2").expect("ours").log_tail();
        assert!(said.contains("admin metadata replace 2") && said.contains(left), "{said}");
    }
    // An operator tries to work around the refusal. The other servers know a different incarnation of its log, and
    // reject it.
    std::fs::create_dir_all(&data).expect("made");
    std::fs::write(data.join("START"), "form\n").expect("written");
    let server = cluster.server("metadata-2").expect("ours");
    server.kill().expect("killed");
    server.start().expect("starts");
    assert!(!server.wait_ended(LIMIT).expect("ends").success());
    assert!(server.log_tail().contains("the original log is lost"), "{}", server.log_tail());
    cluster.forget("metadata-2");
    cluster.admin(&["metadata", "replace", "2", "5", &free_address().expect("a port")]).expect("on record");
    cluster.start_more("metadata-5", "config.toml").expect("joins");
    cluster.wait_healthy(LIMIT).expect("whole again");
}

#[test]
fn an_unreachable_cluster_exits_2_for_status_and_1_otherwise() {
    for (words, code) in [(&["status"][..], 2), (&["status", "--json"][..], 2), (&["volume", "list"][..], 1)] {
        let mut command = std::process::Command::new(holdfast_tests::command::holdfast().expect("built"));
        command.args(["admin", "--cluster", "/nowhere/cluster.toml"]).args(words);
        let said = command.output().expect("runs");
        assert_eq!(said.status.code(), Some(code), "{words:?}");
        assert!(String::from_utf8_lossy(&said.stderr).contains("/nowhere/cluster.toml"), "{said:?}");
    }
}

#[test]
fn five_metadata_servers_survive_losing_two_originals() {
    let name = "membership::five_metadata_servers_survive_losing_two_originals";
    if !can_mount(name, &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let load = Load::start(&at, "load").expect("starts");
    load.wait_for(50).expect("acknowledged");
    for id in ["4", "5"] {
        let (server, address) = (format!("metadata-{id}"), free_address().expect("a port"));
        let said = cluster.admin(&["metadata", "add", id, &address]).expect("on record");
        let folder = cluster.folder().join("cluster").join(&server);
        assert!(said.contains(&format!("{server}/config.toml")), "{said}");
        // The new server's configuration and credentials.
        let text = std::fs::read_to_string(folder.join("config.toml")).expect("written");
        let config: toml::Table = text.parse().expect("TOML");
        assert_eq!(config["id"].as_integer().map(|id| id.to_string()).as_deref(), Some(id), "{text}");
        assert_eq!(config["address"].as_str(), Some(&*address), "{text}");
        let read = |key: &str| {
            let path = folder.join(config[key].as_str().expect("a path"));
            std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
        };
        assert!(folder.join("cert.pem").is_file() && config["certificate"].as_str() == Some("cert.pem"), "{text}");
        assert!(read("certificate").contains("BEGIN CERTIFICATE") && read("key").contains("PRIVATE KEY"));
        let authority = std::fs::read_to_string(cluster.folder().join("cluster/metadata-1/ca.pem")).expect("read");
        assert_eq!(read("authority"), authority, "signed by the cluster's own authority");
        cluster.start_more(&server, "config.toml").expect("joins");
        cluster.wait_healthy(LIMIT).expect("caught up");
    }
    assert_eq!(voters(&cluster), [1, 2, 3, 4, 5]);
    // Two original servers, one of them a leader, are lost permanently, so a majority needs the new ones.
    let leader = cluster.leader_of(1).expect("a leader exists");
    let first = |name: &&String| ["metadata-1", "metadata-2", "metadata-3"].contains(&name.as_str());
    let mut lost: Vec<String> = Some(leader).iter().filter(first).cloned().collect();
    lost.extend(
        (1..=3)
            .map(|n| format!("metadata-{n}"))
            .filter(|name| !lost.contains(name))
            .take(2 - lost.len())
            .collect::<Vec<_>>(),
    );
    for server in &lost {
        cluster.server(server).expect("ours").kill().expect("killed");
        std::fs::remove_dir_all(cluster.folder().join("cluster").join(server).join("data")).expect("wiped");
    }
    load.wait_for(100).expect("goes on");
    for server in &lost {
        let id = server.rsplit('-').next().expect("a number");
        cluster.admin(&["metadata", "remove", id]).expect("out");
        cluster.forget(server);
    }
    cluster.wait_healthy(LIMIT).expect("the three servers are healthy");
    let now = voters(&cluster);
    assert!(now.len() == 3 && now.contains(&4) && now.contains(&5), "{now:?}");
    load.wait_for(50).expect("goes on");
    let report = load.stop();
    assert_eq!((report.errors(), report.missing()), (Vec::<String>::new(), Vec::<String>::new()));
    cluster.mounted(mount).unmount().expect("unmounts");
}
