//! `holdfast host` without systemd: each host is a directory with a loopback address, and runs the printed commands.

use anyhow::{Context, Result, ensure};
use holdfast_tests::cluster::temporary_folder;
use holdfast_tests::command::{Said, holdfast, must, quote, run};
use holdfast_tests::process::Process;
use holdfast_tests::{Janitor, can_mount, until};
use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);

struct Host {
    processes: Vec<Process>,
    directory: PathBuf,
    address: String,
    janitor: Janitor,
}

fn hosts<const COUNT: usize>() -> Result<[Host; COUNT]> {
    let janitor = Janitor::start()?;
    let folder = temporary_folder("hosts", None, &janitor)?;
    // Tests may share the network.
    let [.., high, low] = std::process::id().to_be_bytes();
    Ok(std::array::from_fn(|index| Host {
        processes: Vec::new(),
        directory: folder.join(format!("host {}", index + 1)),
        address: format!("127.{high}.{low}.{}", 10 * COUNT + index),
        janitor: janitor.clone(),
    }))
}

impl Host {
    fn host(&self, words: &[&str]) -> Result<Said> {
        run(Command::new(holdfast()?).arg("host").args(words).arg("--directory").arg(&self.directory), LIMIT)
    }

    fn must(&self, words: &[&str]) -> Result<Said> {
        let said = self.host(words)?;
        ensure!(said.success, "host {} failed: {}", words[0], said.stderr);
        Ok(said)
    }

    fn refuses(&self, words: &[&str], reason: &str) -> Result<()> {
        let said = self.host(words)?;
        ensure!(!said.success && said.stderr.contains(reason), "expected {reason:?}, got: {}", said.stderr);
        Ok(())
    }

    fn join(&self, token: &str) -> Result<Said> {
        self.must(&["join", token, "--address", &self.address])
    }

    /// Starts the commands that were printed, except those that already run.
    fn start(&mut self, said: &Said) -> Result<()> {
        for line in said.stderr.lines().filter_map(|line| line.strip_prefix("    ")) {
            let words = ["sh", "-c", &format!("exec {line}")].map(str::to_owned);
            if self.processes.iter().all(|process| process.command() != words) {
                let log = self.directory.with_extension(format!("{}.log", self.processes.len()));
                let mut process = Process::new(line, words.into(), &log, &self.janitor);
                process.start()?;
                self.processes.push(process);
            }
        }
        Ok(())
    }

    fn command(&self) -> Result<Command> {
        let mut command = Command::new(holdfast()?);
        command.env("HOLDFAST_CLUSTER", self.directory.join("cluster.toml"));
        Ok(command)
    }

    fn admin(&self, words: &[&str]) -> Result<Said> {
        run(self.command()?.arg("admin").args(words), LIMIT)
    }

    /// Waits until the status has this text.
    fn shows(&self, text: &str) -> Result<()> {
        until(text, LIMIT, || {
            let said = self.admin(&["status"])?;
            ensure!(said.stdout.contains(text), "{}{}", said.stdout, said.stderr);
            Ok(())
        })
    }

    fn voters(&self) -> Result<Vec<u64>> {
        let status: Value = serde_json::from_str(&self.admin(&["status", "--json"])?.stdout)?;
        let servers = status["metadata"].as_array().context("no servers")?;
        Ok(servers
            .iter()
            .filter(|server| server["place"] == "voter")
            .filter_map(|server| server["id"].as_u64())
            .collect())
    }

    fn has_voters(&self, count: usize) -> Result<()> {
        until("the voters", LIMIT, || {
            let voters = self.voters()?;
            ensure!(voters.len() == count, "the voters are {voters:?}");
            Ok(())
        })
    }

    fn has_running_nodes(&self, count: usize) -> Result<()> {
        until("the storage nodes", LIMIT, || {
            let status: Value = serde_json::from_str(&self.admin(&["status", "--json"])?.stdout)?;
            let nodes = status["storage"].as_array().context("no nodes")?;
            let running = nodes.iter().filter(|node| node["state"] == "up").count();
            ensure!(running == count, "{running} nodes run");
            Ok(())
        })
    }

    /// Mounts the volume, and runs a line of shell in it.
    fn in_volume(&self, line: &str) -> Result<String> {
        let point = self.directory.with_extension("mnt");
        std::fs::create_dir_all(&point)?;
        self.janitor.promise(&format!("umount -l {}", quote(&point)))?;
        must(self.command()?.args(["mount", "main", "--background"]).arg(&point), LIMIT)?;
        let said = must(Command::new("sh").args(["-ec", line]).current_dir(&point), LIMIT)?;
        must(Command::new("umount").arg(&point), LIMIT)?;
        Ok(said)
    }

    fn files(&self) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.directory)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort();
        Ok(names)
    }
}

fn token(said: &Said) -> Result<String> {
    let rest = said.stdout.strip_prefix("holdfast host join ").context("no join command")?;
    Ok(rest.split_whitespace().next().context("no token")?.to_owned())
}

#[test]
fn a_cluster_grows_and_shrinks_with_one_command_on_each_host() -> Result<()> {
    if !can_mount("hosts::a_cluster_grows_and_shrinks_with_one_command_on_each_host", &[]) {
        return Ok(());
    }
    let [mut first, mut second, mut third, mut fourth, client] = hosts()?;
    let created = first.must(&["create", "--address", &first.address, "--groups", "8"])?;
    let token = token(&created)?;
    first.start(&created)?;
    first.shows("volumes need 2 more hosts")?;

    second.start(&second.join(&token)?)?;
    first.shows("volumes need 1 more host ")?;
    assert_eq!(first.voters()?, [1], "two voters would be less available than one");

    let (joined, also_joined) = std::thread::scope(|scope| {
        let (fourth, token) = (&mut fourth, &token);
        let other = scope.spawn(move || fourth.join(token));
        (third.join(token), other.join().expect("no panic"))
    });
    third.start(&joined?)?;
    fourth.start(&also_joined?)?;
    first.has_voters(3)?;
    assert_eq!(first.voters()?, [1, 2, 3]);
    let mut spare = if third.directory.join("storage-4").exists() { third } else { fourth };
    assert_eq!(spare.files()?, ["client", "cluster.toml", "host", "storage-4"]);
    let refused = second.admin(&["volume", "delete", "main"])?;
    assert!(!refused.success && refused.stderr.contains("permission denied"), "{}", refused.stderr);
    second.in_volume("echo hello > greeting")?;

    let before = std::fs::read(second.directory.join("storage-2/key.pem"))?;
    second.join(&token)?;
    assert_eq!(std::fs::read(second.directory.join("storage-2/key.pem"))?, before, "a repeated join changes nothing");
    client.must(&["join", &token, "--client"])?;

    // The cluster lets a host leave only while three others run.
    first.has_running_nodes(4)?;
    // The spare host gets the vote. Without systemd, repeating its command shows what to start.
    std::thread::scope(|scope| {
        let second = &mut second;
        let leaving = scope.spawn(move || second.must(&["leave"]));
        until("a seat", LIMIT, || Ok(std::fs::metadata(spare.directory.join("metadata-4/config.toml"))?))?;
        spare.start(&spare.join(&token)?)?;
        leaving.join().expect("no panic")
    })?;
    assert_eq!((first.voters()?, second.files()?), (vec![1, 3, 4], Vec::new()));
    second.must(&["leave"])?;
    spare.refuses(&["leave"], "2 storage nodes would be left for 3 replicas")?;

    first.shows("healthy\n")?;
    first.processes.iter_mut().try_for_each(Process::kill)?;
    assert_eq!(client.in_volume("cat greeting")?, "hello\n");
    client.must(&["leave"])?;
    assert_eq!(client.files()?, Vec::<String>::new());
    Ok(())
}

#[test]
fn the_first_host_admits_others_without_its_servers_and_after_a_rotation() -> Result<()> {
    let [mut first, mut second, mut third, mut fourth] = hosts()?;
    let created = first.must(&["create", "--address", &first.address, "--groups", "8", "--replicas", "2"])?;
    first.start(&created)?;
    first.shows("volumes need 1 more host ")?;
    second.start(&second.join(&token(&created)?)?)?;
    third.start(&third.join(&token(&created)?)?)?;
    first.has_voters(3)?;
    first.shows("healthy\n")?;

    let admin = |words: &[&str]| must(first.command()?.arg("admin").args(words), LIMIT);
    admin(&["ca", "rotate"])?;
    until("every process to follow the rotation", LIMIT, || admin(&["ca", "finish"]))?;

    // Its servers are lost, as after a restore of its directory.
    first.processes[..2].iter_mut().try_for_each(Process::kill)?;
    let left = until("its servers to count as down", LIMIT, || first.must(&["leave"]))?;
    assert!(left.stderr.contains("two metadata servers remain"), "{}", left.stderr);
    assert!(!first.directory.join("metadata-1/ca.key").exists() && first.directory.join("admin/key.pem").exists());
    fourth.start(&fourth.join(&token(&first.must(&["token"])?)?)?)?;
    first.has_voters(3)?;
    assert_eq!(first.voters()?, [2, 3, 4]);
    Ok(())
}

#[test]
fn one_command_gives_the_spare_hosts_a_second_shard() -> Result<()> {
    let [mut first, mut others @ ..] = hosts::<6>()?;
    let created = first.must(&["create", "--address", &first.address, "--groups", "8"])?;
    let token = token(&created)?;
    first.start(&created)?;
    first.shows("volumes need 2 more hosts")?;
    first.refuses(&["shards", "2"], "let the hosts join first")?;
    others[..2].iter_mut().try_for_each(|host| host.start(&host.join(&token)?))?;
    first.has_voters(3)?;
    first.shows("healthy\n")?;
    assert!(first.must(&["shards", "2"])?.stdout.contains("need 3 more hosts"));
    until("both shards to have their voters", LIMIT, || {
        // Without systemd, repeating a host's command shows what to start.
        others.iter_mut().try_for_each(|host| host.start(&host.join(&token)?))?;
        let status: Value = serde_json::from_str(&first.admin(&["status", "--json"])?.stdout)?;
        ensure!(first.voters()?.len() == 6 && status["shards"][1]["takes_volumes"] == true, "{status}");
        assert_eq!(status["shards"][1]["servers"], serde_json::json!([4, 5, 6]));
        Ok(())
    })?;
    first.refuses(&["shards", "1"], "cannot be removed")?;
    first.refuses(&["shards", "9"], "from 1 to 8")?;
    others[0].refuses(&["shards", "3"], "first host")?;

    first.has_running_nodes(6)?;
    others[2].must(&["leave"])?;
    assert_eq!(first.voters()?, [1, 2, 3, 5, 6]);
    first.shows("needs three hosts of its own")
}

#[test]
fn refused_and_interrupted_commands_can_be_repeated() -> Result<()> {
    let [mut first, second, mut third] = hosts()?;
    let create = ["create", "--address", &first.address.clone(), "--groups", "8"];
    first.refuses(&[&create[..], &["--disk", "/dev/null"]].concat(), "formats no device")?;
    first.refuses(&["create", "--address", "0.0.0.0"], "not an address of this host")?;

    // As if it was killed before its last step.
    let abandoned = token(&first.must(&create)?)?;
    interrupt(&first)?;
    let created = first.must(&create)?;
    first.start(&created)?;
    first.shows("volumes need 2 more hosts")?;
    let key = std::fs::read(first.directory.join("ca/ca.key"))?;
    let valid = token(&first.must(&create)?)?;
    assert_eq!(std::fs::read(first.directory.join("ca/ca.key"))?, key, "a repeated create keeps the cluster");
    first.refuses(&["create", "--replicas", "1"], "cannot change")?;

    let address = second.address.clone();
    let refuses_token = |token: &str, reason| second.refuses(&["join", token, "--address", &address], reason);
    refuses_token(&valid[..valid.len() - 9], "incomplete or damaged")?;
    refuses_token(&abandoned, "Another cluster runs there")?;
    refuses_token(&token(&first.must(&["token", "--client"])?)?, "for hosts that only mount")?;
    first.must(&["token", "--revoke"])?;
    refuses_token(&valid, "expired or was revoked")?;
    let brief = token(&first.must(&["token", "--expires", "1s"])?)?;
    until("the token to expire", LIMIT, || {
        third.must(&["leave"])?;
        third.refuses(&["join", &brief, "--client"], "expired or was revoked")
    })?;

    let valid = token(&first.must(&["token"])?)?;
    second.join(&valid)?;
    interrupt(&second)?;
    second.join(&valid)?;
    assert_eq!(second.files()?, ["client", "cluster.toml", "host", "metadata-2", "storage-2"]);
    second.refuses(&["join", &valid, "--disk", "/srv"], "other disks")?;
    second.refuses(&["create"], "belongs to cluster")?;
    second.refuses(&["token"], "first host")?;

    third.directory.set_file_name("by hand");
    must(Command::new(holdfast()?).arg("init").arg(&third.directory), LIMIT)?;
    let written = third.files()?;
    third.refuses(&["join", &valid], "did not set up")?;
    third.refuses(&["leave"], "did not set up")?;
    assert_eq!(third.files()?, written);

    first.refuses(&["leave"], "only metadata server")?;
    second.must(&["leave"])?;
    first.processes.iter_mut().try_for_each(Process::kill)?;
    first.must(&["leave"])?;
    assert_eq!(first.files()?, Vec::<String>::new(), "a cluster that never had data can be undone");
    Ok(())
}

/// Puts a host that has started nothing back to just before its record says that it is a member.
fn interrupt(host: &Host) -> Result<()> {
    let path = host.directory.join("host/record.json");
    let mut record: Value = serde_json::from_slice(&std::fs::read(&path)?)?;
    record["progress"] = "joining".into();
    std::fs::write(path, record.to_string())?;
    Ok(std::fs::remove_file(host.directory.join("cluster.toml"))?)
}
