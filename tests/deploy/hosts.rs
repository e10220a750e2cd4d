//! `holdfast host` without systemd: each host is a directory with a loopback address, and runs the printed commands.

mod data_disks;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use holdfast_rpc::ca::{Authority, Issued};
use holdfast_rpc::files::Files;
use holdfast_rpc::{Peer, PeerIdentity, PeerOptions, Role, Transport};
use holdfast_tests::cluster::temporary_folder;
use holdfast_tests::command::{Said, holdfast, must, quote, run};
use holdfast_tests::process::Process;
use holdfast_tests::{Janitor, can_mount, releases, until};
use holdfast_wire::kind::Kind;
use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);

struct Host {
    processes: Vec<Process>,
    directory: PathBuf,
    address: String,
    /// The release that is installed.
    program: PathBuf,
    janitor: Janitor,
}

fn hosts<const COUNT: usize>() -> Result<[Host; COUNT]> {
    let janitor = Janitor::start()?;
    let folder = temporary_folder("hosts", None, &janitor)?;
    // Tests may share the network.
    let [.., high, low] = std::process::id().to_be_bytes();
    let program = holdfast()?;
    Ok(std::array::from_fn(|index| Host {
        processes: Vec::new(),
        directory: folder.join(format!("host {}", index + 1)),
        address: format!("127.{high}.{low}.{}", 10 * COUNT + index),
        program: program.clone(),
        janitor: janitor.clone(),
    }))
}

impl Host {
    fn host(&self, words: &[&str]) -> Result<Said> {
        run(Command::new(&self.program).arg("host").args(words).arg("--directory").arg(&self.directory), LIMIT)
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

    /// Runs the join command that ends another command's output. It fails if the token is an argument of the program.
    fn paste(&self, said: &Said) -> Result<Said> {
        let printed = said.stdout.lines().last().context("no join command")?;
        let (program, directory) = (quote(&self.program), quote(&self.directory));
        let holdfast = format!(r#"holdfast() {{ case "$*" in *holdfast1_*) exit 9;; esac; {program} "$@"; }}"#);
        let line = format!("{holdfast}; {printed} --address {} --directory {directory}", self.address);
        let said = run(Command::new("sh").args(["-c", &line]), LIMIT)?;
        ensure!(said.success, "the printed command failed: {}", said.stderr);
        Ok(said)
    }

    /// Starts the commands that were printed, except those that already run.
    fn start(&mut self, said: &Said) -> Result<()> {
        self.run_lines(&said.stderr)
    }

    fn run_lines(&mut self, text: &str) -> Result<()> {
        for line in text.lines().filter_map(|line| line.strip_prefix("    ")) {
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
        let mut command = Command::new(&self.program);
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

    /// Waits until the status has these findings, and no other that makes it unhealthy.
    fn is_degraded_by(&self, codes: &[&str]) -> Result<()> {
        until("the findings", LIMIT, || {
            let status: Value = serde_json::from_str(&self.admin(&["status", "--json"])?.stdout)?;
            let findings = status["findings"].as_array().context("no findings")?;
            let grave = findings.iter().filter(|found| found["severity"] != "notice" && found["severity"] != "warning");
            ensure!(grave.filter_map(|found| found["code"].as_str()).eq(codes.iter().copied()), "{findings:?}");
            Ok(())
        })
    }

    /// Starts what systemd would start at a boot.
    fn switch_on(&mut self) -> Result<()> {
        let program = quote(&self.program);
        let mut stderr = format!("    {program} host serve --directory {}\n", quote(&self.directory));
        for name in self.files()? {
            let config = self.directory.join(&name).join("config.toml");
            if let Some((kind, _)) = name.split_once('-').filter(|_| config.exists()) {
                stderr += &format!("    {program} {kind} --config {}\n", quote(&config));
            }
        }
        self.run_lines(&stderr)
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

    /// Mounts a volume, and runs a line of shell in it.
    fn in_volume(&self, volume: &str, line: &str) -> Result<String> {
        let point = self.directory.with_extension("mnt");
        std::fs::create_dir_all(&point)?;
        self.janitor.promise(&format!("umount -l {}", quote(&point)))?;
        must(self.command()?.args(["mount", volume, "--background"]).arg(&point), LIMIT)?;
        let said = must(Command::new("sh").args(["-ec", line]).current_dir(&point), LIMIT)?;
        must(Command::new("umount").arg(&point), LIMIT)?;
        Ok(said)
    }

    fn switch_off(&mut self) -> Result<()> {
        self.processes.drain(..).try_for_each(|mut process| process.kill())
    }

    fn disk(&self, name: &str) -> String {
        self.directory.with_extension(name).to_string_lossy().into_owned()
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
    let token = said.stdout.split_whitespace().find(|word| word.starts_with("holdfast1_"));
    Ok(token.context("no join command")?.to_owned())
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
    let refused = spare.admin(&["volume", "delete", "main"])?;
    assert!(!refused.success && refused.stderr.contains("permission denied"), "{}", refused.stderr);
    second.in_volume("main", "echo hello > greeting")?;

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
        until("a metadata server", LIMIT, || Ok(std::fs::metadata(spare.directory.join("metadata-4/config.toml"))?))?;
        spare.start(&spare.join(&token)?)?;
        leaving.join().expect("no panic")
    })?;
    assert_eq!((first.voters()?, second.files()?), (vec![1, 3, 4], Vec::new()));
    second.must(&["leave"])?;
    spare.refuses(&["leave"], "2 storage nodes would be left for 3 replicas")?;

    first.shows("healthy\n")?;
    first.processes.iter_mut().try_for_each(Process::kill)?;
    assert_eq!(client.in_volume("main", "cat greeting")?, "hello\n");
    client.must(&["leave"])?;
    assert_eq!(client.files()?, Vec::<String>::new());
    Ok(())
}

/// Makes a healthy cluster of three hosts, each with its disk "a". Returns a token that names all voters.
fn three([first, second, third]: [&mut Host; 3]) -> Result<String> {
    let created = first.must(&["create", "--address", &first.address, "--groups", "8", "--disk", &first.disk("a")])?;
    first.start(&created)?;
    first.shows("volumes need 2 more hosts")?;
    for host in [second, third] {
        host.start(&host.must(&["join", &token(&created)?, "--address", &host.address, "--disk", &host.disk("a")])?)?;
    }
    first.has_voters(3)?;
    first.shows("healthy\n")?;
    token(&first.must(&["token"])?)
}

/// Whether a storage node serves a peer with this certificate.
fn is_served(peer: &Issued, node: &Host) -> Result<bool> {
    let runtime = tokio::runtime::Runtime::new()?;
    let _entered = runtime.enter();
    let address = vec![format!("{}:4200", node.address).parse()?];
    let peer = Peer::new(peer.identity()?, Transport::Tls, address, None, PeerOptions::default());
    Ok(runtime.block_on(peer.call(Kind::Probe as u16, Bytes::new(), Bytes::new(), Duration::from_secs(10))).is_ok())
}

#[test]
fn a_removed_voters_keys_end_and_no_absent_host_or_unused_credential_is_locked_out() -> Result<()> {
    let [mut first, mut second, mut third, mut fourth, absent] = hosts()?;
    let created = first.must(&["create", "--address", &first.address, "--groups", "8", "--disk", &first.disk("a")])?;
    let read = |name: &str| Issued::read(&Files::within(&first.directory.join(name)));
    let mut kept =
        ["admin", "client", "storage-1", "metadata-1"].map(read).into_iter().collect::<Result<Vec<_>, _>>()?;
    let key = std::fs::read_to_string(first.directory.join("ca/ca.key"))?;
    let authority = Authority::open(kept[0].identity()?.cluster(), kept[0].authority.clone(), &key)?;
    let of_first = three([&mut first, &mut second, &mut third])?;
    second.shows("healthy\n")?;
    let of_second = token(&until("a token", LIMIT, || second.must(&["token"]))?)?;
    absent.must(&["join", &of_first, "--client"])?;
    let unused = second.disk("unused");
    ensure!(second.admin(&["credential", "create", "unused", "--role", "observer", "--out", &unused])?.success);
    let of_unused = Issued::read(&Files::within(&PathBuf::from(&unused).join("credential")))?;
    for who in [of_unused.identity()?.me(), PeerIdentity { role: Role::Storage, id: 3 }, kept[0].identity()?.me()] {
        kept.push(authority.issue(who)?);
    }
    for one in &kept {
        assert!(is_served(one, &second)?, "{:?} before the removal", one.identity()?);
    }

    first.switch_off()?;
    second.has_running_nodes(2)?;
    let removed = second.must(&["remove", "1"])?;
    assert!(removed.stdout.contains("is retired") && removed.stdout.contains("S3 credentials"), "{}", removed.stdout);
    assert_ne!(std::fs::read_to_string(second.directory.join("ca/ca.key"))?, key);
    for one in &kept {
        assert!(!is_served(one, &second)? && !is_served(one, &third)?, "{:?}", one.identity()?);
    }
    for ended in [token(&created)?, of_first] {
        fourth.refuses(&["join", &ended, "--client", "--via", &second.address], "expired or was revoked")?;
    }
    assert!(is_served(&of_unused, &second)?);
    let listed =
        run(second.command()?.args(["admin", "--cluster", &format!("{unused}/cluster.toml"), "ca", "status"]), LIMIT)?;
    assert!(
        listed.stdout.contains("retired authorities: 1") && !listed.stdout.contains("warning"),
        "{}",
        listed.stderr
    );
    assert!(absent.admin(&["volume", "list"])?.success);
    fourth.must(&["join", &of_second, "--client"])?;
    second.must(&["remove", "10002"])?;
    assert!(fourth.admin(&["volume", "list"])?.stderr.contains("was revoked"));
    fourth.must(&["leave"])?;

    let rotated = second.must(&["remove", "1", "--rotate-ca"])?;
    assert!(rotated.stdout.contains("  host/2 (client)") && !rotated.stdout.contains("host/1 "), "{}", rotated.stdout);
    until("the end of the unused certificate", LIMIT, || {
        ensure!(!is_served(&of_unused, &second)?, "it is served");
        Ok(())
    })?;
    fourth.start(&fourth.paste(&rotated)?)?;
    third.has_voters(3)?;
    assert_eq!(third.voters()?, [2, 3, 4]);
    third.shows("healthy\n")
}

#[test]
fn a_declaration_of_encrypted_storage_does_not_cover_a_later_disk() -> Result<()> {
    let [mut only] = hosts()?;
    let options = ["--address", &only.address, "--replicas", "1", "--groups", "8", "--disk", &only.disk("a")];
    let created = only.must(&[&["create", "--disk-encrypted"], &options[..]].concat())?;
    only.start(&created)?;
    only.shows("at rest   declared")?;
    only.refuses(&["update", "--disk", &only.disk("b")], "--disk-encrypted")?;
    only.must(&["update", "--disk", &only.disk("b"), "--disk-encrypted"]).map(drop)
}

#[test]
fn a_reinstalled_host_keeps_its_disk_at_another_address_and_can_exchange_it() -> Result<()> {
    let [mut first, mut second, mut third, elsewhere, ..] = hosts::<7>()?;
    let token = three([&mut first, &mut second, &mut third])?;
    first.switch_off()?;
    std::fs::remove_dir_all(&first.directory)?;
    let joined = first.must(&["join", &token, "--address", &elsewhere.address, "--disk", &first.disk("a")])?;
    assert!(joined.stderr.contains("This host is storage node 1 "), "{}", joined.stderr);
    first.refuses(&["update", "--remove-disk", &first.disk("a")], "no disk left")?;
    first.start(&first.must(&["update", "--disk", &first.disk("b")])?)?;
    let updated = first.must(&["update", "--remove-disk", &first.disk("a")])?;
    first.switch_off()?;
    first.start(&updated)?;
    first.must(&["update", "--remove-disk", &first.disk("a")])?;
    assert_eq!(std::fs::read_dir(first.disk("a"))?.count(), 0);
    until("the node to serve from its new disk alone", LIMIT, || {
        let said = second.admin(&["status", "--json"])?;
        let status: Value = serde_json::from_str(&said.stdout)?;
        let disks = status["storage"][0]["disks"].as_array().context("no disks")?;
        ensure!(said.success && disks.len() == 1 && second.voters()? == [2, 3, 4], "{status}");
        Ok(())
    })
}

/// Writes 20 files, which land in several groups. The line after it reads them.
const WRITE: &str = "for n in $(seq 20); do seq $n 20000 > $n; done; sync *";
const CHECK: &str = "for n in $(seq 20); do seq $n 20000 | cmp - $n; done";

#[test]
fn a_disk_with_the_only_replicas_is_known_at_any_path_and_on_any_host() -> Result<()> {
    if !can_mount("hosts::a_disk_with_the_only_replicas_is_known_at_any_path_and_on_any_host", &[]) {
        return Ok(());
    }
    let [mut first, mut second, mut third, mut fourth, stranger, ..] = hosts::<8>()?;
    let token = three([&mut first, &mut second, &mut third])?;
    assert!(first.admin(&["volume", "create", "single", "--replicas", "1"])?.success);
    first.in_volume("single", WRITE)?;
    let says = |said: Said, text: &str| assert!(said.stderr.contains(text), "expected {text:?} in: {}", said.stderr);

    // The host is reinstalled, and joins before its disk is mounted.
    third.switch_off()?;
    std::fs::remove_dir_all(&third.directory)?;
    let (mount_point, disk) = (third.disk("a"), third.disk("b"));
    std::fs::rename(&mount_point, &disk)?;
    says(third.must(&["join", &token, "--address", &third.address, "--disk", &mount_point])?, "has the only replica");
    // A repeated join does not accept the empty directory either.
    says(third.must(&["join", &token, "--disk", &mount_point])?, "accept the empty one");
    third.switch_on()?;
    first.shows("[disk_empty]")?;
    // The operator takes it for lost.
    third.switch_off()?;
    third.must(&["update", "--disk", &mount_point])?;
    third.switch_on()?;
    first.shows("returned outdated or empty: disk 1 of storage node 3")?;
    // The disk turns up at another path, beside the store that has stood in for it.
    third.switch_off()?;
    says(third.must(&["update", "--disk", &disk])?, "which is disk 1 of storage node 3");
    third.switch_on()?;
    first.is_degraded_by(&[])?;
    third.refuses(&["update", "--disk", &mount_point], "are both disk 1 of storage node 3")?;

    // Its host dies, and the disk goes to a member that has data of its own, to a new cluster, and to one that has none.
    third.switch_off()?;
    first.has_running_nodes(2)?;
    second.refuses(&["update", "--disk", &disk], "run the node as a second host here")?;
    says(stranger.must(&["create", "--address", &stranger.address, "--disk", &disk])?, "of another cluster");
    assert!(first.must(&["remove", "3"])?.stdout.contains("it has their only replica"));
    fourth.must(&["join", &token, "--address", &fourth.address])?;
    fourth.refuses(&["update", "--disk", &disk], "To go on as that node")?;
    says(fourth.must(&["join", &token, "--disk", &disk])?, "This host is storage node 3 ");
    fourth.switch_on()?;
    first.is_degraded_by(&[])?;
    first.in_volume("single", CHECK).map(drop)
}

#[test]
fn all_hosts_get_new_addresses_without_a_quorum_and_a_minority_does_not_serve() -> Result<()> {
    if !can_mount("hosts::all_hosts_get_new_addresses_without_a_quorum_and_a_minority_does_not_serve", &[]) {
        return Ok(());
    }
    let [mut first, mut second, mut third, client, a, b, c, wrong, ..] = hosts::<9>()?;
    let token = three([&mut first, &mut second, &mut third])?;
    client.must(&["join", &token, "--client"])?;
    first.in_volume("main", WRITE)?;
    [&mut first, &mut second, &mut third].into_iter().try_for_each(Host::switch_off)?;
    let list = |last: &Host| {
        [(&first, &a), (&second, &b), (&third, last)]
            .map(|(old, new)| format!("{}={}", old.address, new.address))
            .join(",")
    };
    let (mistaken, list) = (list(&wrong), list(&c));
    client.refuses(&["update"], &format!("update --moved '{}=NEW,", first.address))?;
    client.refuses(&["update", "--moved", &format!("{}=NEW", first.address)], "former and new address")?;
    client.refuses(&["update", "--moved", &format!("{}={}", a.address, b.address)], "of no voter")?;

    for list in [&mistaken, &list, &list] {
        first.must(&["update", "--moved", list])?;
    }
    first.switch_on()?;
    first.shows("no quorum: 1 of 3")?;
    let status = first.admin(&["status"])?.stdout;
    assert!(!status.contains("metadata remove"), "that needs a quorum: {status}");

    for host in [&mut second, &mut third] {
        host.must(&["update", "--moved", &list])?;
        host.switch_on()?;
    }
    client.must(&["update", "--moved", &list])?;
    [a, b, c].iter().try_for_each(|new| first.shows(&format!("{}:4100", new.address)))?;
    first.shows("healthy\n")?;
    assert_eq!(first.voters()?, [1, 2, 3], "each server keeps its vote");
    client.in_volume("main", CHECK).map(drop)
}

#[test]
fn the_first_host_is_replaced_before_the_upgrade_is_finalized() -> Result<()> {
    let release = releases::previous();
    let [mut first, mut second, mut third, mut fourth, ..] = hosts::<10>()?;
    for host in [&mut first, &mut second, &mut third] {
        host.program = release.program()?;
    }
    three([&mut first, &mut second, &mut third])?;
    for host in [&mut first, &mut second, &mut third] {
        host.switch_off()?;
        host.program = holdfast()?;
        host.switch_on()?;
        host.is_degraded_by(&[])?;
    }
    first.switch_off()?;
    second.has_running_nodes(2)?;
    let removed = second.must(&["remove", &first.address])?;
    first.switch_on()?;
    second.has_running_nodes(3)?;
    fourth.start(&fourth.join(removed.stdout.lines().last().context("no join command")?)?)?;
    third.has_voters(3)?;
    third.is_degraded_by(&[])?;
    third.shows(&format!("feature level {}: the upgrade is not finalized", release.level))?;
    until("the removal to end", LIMIT, || {
        ensure!(third.admin(&["upgrade", "finalize", "--yes"])?.success);
        Ok(())
    })?;
    until("the cluster to list the hosts", LIMIT, || {
        let listed = third.must(&["list"])?.stdout;
        ensure!(listed.matches("voter (server").count() == 3, "{listed}");
        Ok(())
    })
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
    others[0].must(&["shards", "2"])?;

    first.has_running_nodes(6)?;
    others[2].must(&["leave"])?;
    assert_eq!(first.voters()?, [1, 2, 3, 5, 6]);
    first.shows("needs three hosts of its own")?;
    first.is_degraded_by(&["voters_missing"])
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
    second.refuses(&["update", "--disk", "/dev/null"], "formats no device")?;
    second.refuses(&["update", "--disk", &format!("{}/data", second.disk("mistyped"))], "there is no directory")?;
    second.refuses(&["update", "--remove-disk", "/srv"], "not a disk of this host")?;
    second.refuses(&["create"], "belongs to cluster")?;
    second.refuses(&["token"], "on a voter")?;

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

/// Starts what a host's directory calls for, as systemd would.
fn start_metadata_servers(host: &mut Host) -> Result<()> {
    for name in host.files()?.iter().filter(|name| name.starts_with("metadata-")) {
        let config = host.directory.join(name).join("config.toml");
        if config.exists() {
            let stderr = format!("    {} metadata --config {}", quote(&holdfast()?), quote(&config));
            host.start(&Said { stderr, stdout: String::new(), success: true })?;
        }
    }
    Ok(())
}

fn lose_metadata(host: &Host) -> Result<()> {
    let servers = host.files()?.into_iter().filter(|name| name.starts_with("metadata-"));
    let mut data = servers.map(|name| host.directory.join(name).join("data")).filter(|data| data.exists());
    Ok(data.try_for_each(std::fs::remove_dir_all)?)
}

/// Waits until the hosts run three voters again, and the first has this in its status.
fn regrow(hosts: &mut [&mut Host], text: &str) -> Result<()> {
    until("three voters", LIMIT, || {
        hosts.iter_mut().try_for_each(|host| start_metadata_servers(host))?;
        let said = hosts[0].admin(&["status"])?.stdout;
        ensure!(said.contains(text) && hosts[0].voters()?.len() == 3, "{said}");
        Ok(())
    })
}

#[test]
fn one_command_and_a_join_on_each_other_host_restore_the_metadata() -> Result<()> {
    if !can_mount("hosts::one_command_and_a_join_on_each_other_host_restore_the_metadata", &[]) {
        return Ok(());
    }
    let [mut first, mut second, mut third, mut moved, stranger, ..] = hosts::<11>()?;
    three([&mut first, &mut second, &mut third])?;
    first.in_volume("main", "echo kept > kept; echo removed > removed; sync -f .")?;
    let backup = first.disk("backup");
    ensure!(first.admin(&["metadata", "backup", &backup])?.success);
    first.in_volume("main", "echo more >> kept; : > removed; sync -f .")?;
    let restore =
        |host: &Host, disk: &str| host.host(&["restore", &backup, "--disk", disk, "--address", &host.address]);
    for host in [&second, &stranger] {
        let refused = restore(host, &second.disk("a"))?;
        assert!(!refused.success && refused.stderr.contains("a metadata server runs at"), "{}", refused.stderr);
    }
    stranger.refuses(&["restore", &backup, "--disk", &stranger.disk("a")], "has no data of a cluster")?;

    // The first host is reinstalled at another address, the second at its own, and the third keeps its system.
    for host in [&mut first, &mut second, &mut third] {
        host.switch_off()?;
    }
    [&first, &second].iter().try_for_each(|host| std::fs::remove_dir_all(&host.directory))?;
    let begun = restore(&moved, &first.disk("a"))?;
    assert!(begun.success && begun.stderr.contains("new certificate authority"), "{}", begun.stderr);
    moved.start(&begun)?;
    let join =
        |host: &Host| host.must(&["join", &token(&begun)?, "--address", &host.address, "--disk", &host.disk("a")]);
    second.start(&join(&second)?)?;
    moved.shows("waits for storage nodes 3 (")?;
    assert!(!moved.files()?.iter().any(|name| name.starts_with("metadata-")), "no minority serves");
    third.refuses(&["join", &token(&begun)?], "may be newer than the backup")?;
    lose_metadata(&third)?;
    third.start(&join(&third)?)?;
    regrow(&mut [&mut moved, &mut second, &mut third], "volume main has 1 file whose data was gone")?;
    assert_eq!(third.in_volume("main", "cat kept; cat removed || echo lost; rm removed")?, "kept\nmore\nlost\n");
    moved.shows("healthy\n")?;

    // Only the metadata is lost, and one host stays away. The others need no join.
    std::fs::remove_file(&backup)?;
    ensure!(second.admin(&["metadata", "backup", &backup])?.success);
    third.switch_off()?;
    for host in [&mut moved, &mut second] {
        let is_voter = |process: &mut Process| process.command().concat().contains(" metadata --config");
        host.processes.extract_if(.., is_voter).try_for_each(|mut process| process.kill())?;
    }
    second.shows("holdfast host restore --disk DIR")?;
    second.refuses(&["restore", &backup], "may be newer than the backup")?;
    [&moved, &second].into_iter().try_for_each(lose_metadata)?;
    second.must(&["restore", &backup])?;
    second.shows("--without-storage 3")?;
    let ended = second.must(&["restore", &backup, "--without-storage", "3"])?;
    assert!(ended.stderr.contains("The metadata is restored"), "{}", ended.stderr);
    second.start(&ended)?;
    assert_eq!(moved.in_volume("main", "echo again >> kept; cat kept")?, "kept\nmore\nagain\n");
    third.start(&third.must(&["join", &token(&ended)?])?)?;
    regrow(&mut [&mut second, &mut moved, &mut third], "healthy\n")
}
