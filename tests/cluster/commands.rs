//! The command line as a newcomer meets it: the help and its examples, wrong guesses, slips and messages.

use holdfast_tests::command::{Said, holdfast, quote, repository, run, shell};
use holdfast_tests::lab::Lab;
use holdfast_tests::process::Process;
use holdfast_tests::{Cluster, can_mount, until};
use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);
const DAILY: [&str; 10] =
    ["up", "status", "volume", "mount", "snapshot", "backup", "console", "top", "events", "sessions"];

/// Runs `holdfast` with these words. Its cluster file cannot exist, unless the words name one.
fn typed(line: &str) -> Said {
    let mut command = Command::new(holdfast().expect("built"));
    run(command.args(line.split_whitespace()).env("HOLDFAST_CLUSTER", "/dev/null/cluster.toml"), LIMIT).expect(line)
}

fn typed_at(cluster: &Cluster, line: &str) -> Said {
    typed(&format!("{line} --cluster {}", cluster.file().display()))
}

/// The command lines in a help or a page, without the program's name.
fn examples_in(text: &str) -> Vec<String> {
    text.lines().filter_map(|line| line.trim().strip_prefix("holdfast ")).map(str::to_owned).collect()
}

fn examples_of(command: &str) -> Vec<String> {
    examples_in(&typed(&format!("{command} --help")).stdout)
}

#[test]
fn the_reference_matches_the_help() {
    let page = "docs/reference/commands.md";
    let kept = std::fs::read_to_string(repository().join(page)).expect(page);
    assert!(kept.contains("# holdfast admin token create storage\n"), "it reaches the deepest commands");
    assert!(typed("reference").stdout == kept, "the help has changed; run: holdfast reference > {page}");
}

#[test]
fn the_help_begins_with_the_daily_commands_and_each_has_an_example() {
    let help = typed("--help").stdout;
    let listed: Vec<&str> = help.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
    assert_eq!(listed[..DAILY.len()], DAILY, "{help}");
    assert!(["admin", "host", "csi"].iter().all(|name| listed.contains(name)) && !listed.contains(&"manual"), "{help}");
    for command in DAILY.into_iter().chain(["admin volume create"]) {
        assert!(!examples_of(command).is_empty(), "{command} has no example");
    }
}

/// A user who types the examples of the help. `/mnt` and `/srv` are below the cluster's folder.
struct Reader {
    lab: Lab,
    tried: BTreeSet<String>,
}

impl Reader {
    fn in_folder(&self, script: &str) -> String {
        format!("set -e; cd {}; export HOLDFAST_CLUSTER={}; {script}", quote(self.lab.folder()), quote(self.lab.file()))
    }

    fn shell(&self, script: &str) -> String {
        shell(&self.in_folder(script), LIMIT).expect(script)
    }

    /// A command's first example that has not been tried yet, or else its last.
    fn example(&mut self, command: &str) -> String {
        let examples = examples_of(command);
        let example = examples.iter().find(|line| !self.tried.contains(*line)).or(examples.last()).expect(command);
        self.tried.insert(example.clone());
        let words = example.replace(" /mnt/", " \"$PWD\"/mnt/").replace(" /srv/", " \"$PWD\"/srv/");
        format!("exec {} {words}", quote(holdfast().expect("built")))
    }

    /// Runs an example, which must succeed and print `wanted`.
    fn tries(&mut self, command: &str, wanted: &str) {
        let script = self.example(command);
        let said = self.shell(&script);
        assert!(said.contains(wanted), "{script}: {said}");
    }

    /// The same for an example that runs until it is stopped.
    fn starts(&mut self, command: &str, wanted: &str) {
        let script = self.example(command);
        let words = vec!["bash".into(), "-c".into(), self.in_folder(&script)];
        let log = self.lab.folder().join(format!("{command}.log"));
        let mut process = Process::new(command, words, &log, self.lab.janitor());
        process.start().expect("starts");
        let has_printed = || {
            anyhow::ensure!(process.log().contains(wanted), "{}", process.log_tail());
            Ok(())
        };
        until(wanted, LIMIT, has_printed).expect(&script);
        assert!(process.terminate(LIMIT).expect("ends").success(), "{}", process.log_tail());
    }
}

#[test]
fn every_example_of_the_help_works() {
    if !can_mount("commands::every_example_of_the_help_works", &[]) {
        return;
    }
    let mut reader = Reader { lab: Lab::start(1, 3), tried: BTreeSet::new() };
    for point in ["mnt/db", "mnt/monday", "demo/mnt"].map(|point| reader.lab.folder().join(point)) {
        reader.lab.janitor().promise(&format!("umount -l {}", quote(point))).expect("promised");
    }
    reader.shell("mkdir -p mnt/db mnt/monday srv/uploads; echo picture > srv/uploads/one");
    reader.tries("status", "healthy");
    reader.tries("status", "\"healthy\": true");
    reader.tries("volume create", "created volume db");
    reader.tries("volume list", "of 20.0 GiB");
    reader.tries("mount", "volume=db");
    reader.shell("echo kept > mnt/db/notes.txt");
    reader.tries("volume limit", "bytes=53687091200 inodes=1000000");
    reader.tries("volume limit", "write_rate=104857600");
    reader.tries("volume open", "open=single-writer");
    reader.tries("volume browse-snapshots", "show its snapshots");
    reader.tries("top", "db");
    reader.tries("volume info", "/mnt/db");
    reader.tries("sessions", "/mnt/db");

    reader.tries("snapshot create", "db@monday");
    reader.tries("snapshot list", "monday");
    reader.tries("snapshot extract", "restored");
    reader.tries("mount", "volume=db@monday");
    reader.tries("backup create", "db");
    reader.tries("backup list", "db");
    reader.tries("backup verify", "1 backup");
    reader.tries("backup prune", "freed");
    reader.tries("backup restore", "db-restored");
    reader.tries("backup extract", "restored");
    assert_eq!(reader.shell("cat mnt/monday/notes.txt notes-monday.txt notes-restored.txt"), "kept\n".repeat(3));
    reader.shell("umount mnt/db mnt/monday");
    let are_closed = || {
        anyhow::ensure!(reader.lab.column("sessions", "volume").is_empty(), "a session is left");
        Ok(())
    };
    until("the sessions end", LIMIT, are_closed).expect("unmounted");

    reader.tries("volume create", "from snapshot db@monday");
    reader.tries("volume retention", "7 days");
    reader.tries("volume delete", "within 7 days");
    reader.tries("volume undelete", "undeleted volume staging");
    reader.tries("volume delete", "deleted");
    reader.tries("volume purge", "purged staging");
    reader.tries("volume rollback", "rolled volume db back");
    reader.tries("snapshot delete", "db@monday");
    reader.tries("volume import", "created volume uploads");
    reader.tries("volume move", "replicas=2");
    reader.tries("events", "uploads");
    reader.starts("console", "http://127.0.0.1:");
    reader.starts("up", "/demo/mnt cluster=");
    assert_eq!(reader.tried, examples_in(&typed("reference").stdout).into_iter().collect());
}

#[test]
fn a_wrong_guess_names_the_right_form() {
    for (guess, wanted) in [
        ("fsck", "`holdfast admin fsck`"),
        ("storage list", "`holdfast admin storage list`"),
        ("token", "`holdfast host token` or `holdfast admin token`"),
        ("volumes", "`holdfast volume`"),
        ("stauts", "'status'"),
        ("unmount /mnt", "`umount DIRECTORY`"),
        ("admin mount db /mnt", "`holdfast mount`"),
        ("admin --json volume ls", "`holdfast admin volume list`"),
        ("volume rm db", "`holdfast volume delete`"),
        ("volume clone db copy", "create NEW --from"),
        ("snapshot rollback db@one", "`holdfast volume rollback`"),
        ("snapshot restore db@one", "`holdfast snapshot extract` or `holdfast volume rollback"),
        ("backup forget /backups", "backup prune"),
        ("volume create db --capacity=1G", "`--bytes`"),
        ("volume list -o json", "`--json`"),
        ("volume resize db 20G", "volume limit db --size"),
        ("volume limit db --bytes unlimited", "`none`"),
        ("volume limit db --inodes many", "`none`"),
        ("volume retention 366d", "365 days"),
        ("admin storage drain storage-1", "whole number"),
    ] {
        let said = typed(guess);
        assert!(!said.success && said.stderr.contains(wanted), "{guess}: {}", said.stderr);
    }
}

#[test]
fn short_and_long_forms_agree_and_a_slip_is_refused_with_the_right_spelling() {
    let lab = Lab::start(1, 1);
    for form in ["volume retention --json", "volume --json retention", "--json volume retention"] {
        assert_eq!(typed_at(&lab, form).stdout, lab.run("volume retention --json"), "{form}");
    }
    for (line, result) in [
        ("volume limit main --size 20G --inodes 1M --read-rate 100MB/s", "inodes=1000000 "),
        ("volume retention 7s", "7 s"),
        ("volume retention 1y", "365 days"),
        ("admin ca lifetime 10y", "3650 days"),
    ] {
        let said = typed_at(&lab, line);
        assert!(said.success && said.stdout.contains(result) && !said.stderr.contains("warning"), "{line}: {said:?}");
    }
    assert!(typed_at(&lab, "volume create small").stderr.contains("one replica"));
    // The refusal comes first, so these need no cluster.
    for (line, advice) in [
        ("volume resize main --size 20", "20GiB"),
        ("volume create small --size 500", "500 bytes"),
        ("volume resize main --size +10G", "without a sign"),
        ("volume limit main --inodes +1k", "without a sign"),
        ("volume limit main --read-rate +1MiB/s", "without a sign"),
        ("admin volume limit main --bytes 0", "none"),
        ("volume limit main --inodes 0", "none"),
        ("volume limit main --write-rate 100Mb/s", "12.5MB/s"),
        ("volume retention 7", "7d"),
        ("volume retention 6m", "6months"),
        ("admin schedule set main --snapshots 1m=12", "1min or 1months"),
        ("admin schedule verify 3m", "3months"),
        ("host --directory /dev/null/host token --expires 10", "10min"),
        ("admin credential create ci --out ci --expires 90", "90d"),
        ("admin token create credential ci --expires 10", "10min"),
        ("admin ca lifetime 90", "90d"),
        ("admin standby create db --from default --max-lag 30", "30min"),
        ("backup create db /dev/null/backups --pack-size 16", "16MiB"),
        ("backup prune /dev/null/backups --abandon-after 10", "10min"),
        ("init /dev/null/cluster --out-after 10", "10min"),
    ] {
        let said = typed(line);
        assert!(
            !said.success && said.stderr.contains("invalid value") && said.stderr.contains(advice),
            "{line}: {said:?}"
        );
    }
    // Mount options may be stored, so they keep their meaning.
    for (line, advice) in [
        ("mount db /dev/null/db -o ro,cache=512", "512MiB"),
        ("holdfast:db /dev/null/db -f -o writeback_delay=500", "500ms"),
    ] {
        let said = typed(line).stderr;
        assert!(said.matches("warning").count() == 1 && said.contains(advice), "{line}: {said}");
    }
}

#[test]
fn refusals_use_the_numbers_and_places_that_users_know() {
    if !can_mount("commands::refusals_use_the_numbers_and_places_that_users_know", &[]) {
        return;
    }
    let mut lab = Lab::start(1, 1);
    let (_, first) = lab.attach("main", "instance=db,generation=2");
    let (_, second) = lab.attach("main", "");
    // Of several mounts, the refusal of an exclusive one names whichever the leader hears from first.
    lab.run("volume create single");
    lab.attach("single", "");
    let folder = lab.folder().display();
    std::fs::create_dir(lab.folder().join("third")).expect("made");
    for (line, wanted) in [
        (format!("mount main {folder}/third -o instance=db,generation=1"), "superseded by generation 2".into()),
        (format!("mount single {folder}/third --exclusive"), "(session 3)".into()),
        ("admin volume delete main".into(), format!("{} (session 1)", first.display())),
        ("admin volume delete main".into(), format!("{} (session 2)", second.display())),
        (format!("admin standby create main --replace --from {folder}/third"), first.display().to_string()),
        ("admin storage drain 9".into(), "holdfast: there is no storage node 9".into()),
        ("admin metadata remove 9".into(), "no metadata server 9".into()),
    ] {
        let said = typed_at(&lab, &line);
        assert!(!said.success && said.stderr.contains(&wanted), "{line}: {}", said.stderr);
    }
    let said = typed(&format!("join {}", lab.run("token create storage 2 127.0.0.1:1"))).stderr;
    assert!(said.contains("`holdfast host join TOKEN`") && !said.contains("holdfast1_"), "{said}");
}

#[test]
fn a_server_that_cannot_listen_says_what_to_do() {
    let mut lab = Lab::start(1, 1);
    for kind in ["storage", "metadata"] {
        lab.server(&format!("{kind}-1")).expect("a server").kill().expect("killed");
        let path = lab.file().with_file_name(format!("{kind}-1/config.toml"));
        let config: toml::Table = std::fs::read_to_string(&path).expect("read").parse().expect("TOML");
        let address = config["address"].as_str().expect("an address");
        let _tcp = std::net::TcpListener::bind(address).expect("free");
        let _udp = std::net::UdpSocket::bind(address).expect("free");
        let said = typed(&format!("{kind} --config {}", path.display())).stderr;
        assert!(said.trim_end().ends_with("`ss -tulpn` names it"), "{said}");
    }
}
