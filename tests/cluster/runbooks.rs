//! An operator repairs a cluster by pasting the commands that status and docs/operations/runbooks.md give.
//!
//! `tests/deploy/getting_started.rs` does so under systemd, and `tests/kubernetes/run.py` on Kubernetes.

use anyhow::{Context, Result, ensure};
use holdfast_tests::command::{holdfast, quote, repository, shell};
use holdfast_tests::process::Process;
use holdfast_tests::{Cluster, Options, can_mount, until};
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);
/// The cluster's directory on the page.
const ON_THE_PAGE: &str = "/etc/holdfast";

const WAITS: &str = "A metadata server waits for its peers";
const DAMAGED: &str = "A metadata server is damaged or lost";
const EMPTY: &str = "A disk's directory is empty";
const EXPIRES: &str = "A certificate expires";
const ON_KUBERNETES: &str = "A node does not return after a power loss";

fn page() -> String {
    std::fs::read_to_string(repository().join("docs/operations/runbooks.md")).expect("the page")
}

/// The lines of a section's first block of shell, without their comments.
fn block(title: &str) -> Vec<String> {
    let page = page();
    let section = page.split("\n### ").find(|section| section.starts_with(title)).expect("the section");
    let block = section.split("```sh\n").nth(1).and_then(|rest| rest.split("```").next()).expect("a block");
    block.lines().map(|line| line.split(" #").next().unwrap_or(line).trim().to_owned()).collect()
}

/// A cluster with one file, and a shell.
struct Operator {
    /// The servers that the operator has started, in order.
    started: Vec<Process>,
    cluster: Cluster,
}

impl Operator {
    /// `prepare` is run in the cluster's directory, before the servers start.
    fn new(prepare: &str) -> Result<Self> {
        let cluster = Cluster::prepare(&Options { groups: Some(8), ..Options::default() })?;
        let mut operator = Self { started: Vec::new(), cluster };
        operator.run(&format!("cd {ON_THE_PAGE}; {prepare}"))?;
        operator.cluster.start_all()?;
        operator.in_a_mount("echo kept >file; sync file .")?;
        Ok(operator)
    }

    fn directory(&self) -> PathBuf {
        self.cluster.folder().join("cluster")
    }

    fn script(&self, line: &str) -> Result<String> {
        let programs = holdfast()?.parent().context("the program has no directory")?.to_owned();
        let line = line.replace(ON_THE_PAGE, &quote(self.directory()));
        let (file, home) = (quote(self.cluster.file()), quote(self.cluster.folder()));
        Ok(format!("export PATH={}:$PATH HOLDFAST_CLUSTER={file}; cd {home}; {line}", quote(programs)))
    }

    fn run(&self, line: &str) -> Result<String> {
        shell(&self.script(line)?, LIMIT)
    }

    /// Pastes a line that runs a server into a terminal of its own, and waits until the server is ready.
    fn start(&mut self, line: &str) -> Result<()> {
        let name = format!("pasted-{}", self.started.len());
        let words = ["bash", "-c", &self.script(line)?].map(str::to_owned).into();
        let log = self.cluster.folder().join(&name).with_extension("log");
        let mut server = Process::new(&name, words, &log, self.cluster.janitor());
        server.start()?;
        server.wait_ready(LIMIT)?;
        self.started.push(server);
        Ok(())
    }

    fn kill(&mut self, name: &str) -> Result<()> {
        self.cluster.server(name)?.kill()
    }

    /// Waits until status gives a command for a purpose, and checks that its text has the same one.
    fn command(&self, subject: &str, purpose: &str) -> Result<String> {
        until(&format!("a command for {subject}"), LIMIT, || {
            let status: Value = serde_json::from_str(&self.run("holdfast status --json || true")?)?;
            let findings = status["findings"].as_array().context("no findings")?;
            let about = findings.iter().filter(|finding| finding["subject"] == subject);
            let mut steps = about.flat_map(|finding| finding["steps"].as_array().into_iter().flatten());
            let step = steps.find(|step| step["purpose"].as_str().is_some_and(|text| text.starts_with(purpose)));
            let command = step.and_then(|step| step["command"].as_str()).with_context(|| status.to_string())?;
            let text = self.run("holdfast status || true")?;
            ensure!(text.contains(&format!(": {command}\n")), "{text}");
            Ok(command.to_owned())
        })
    }

    /// Runs a command that prints how to start a new server, and starts that.
    fn replace(&mut self, line: &str) -> Result<()> {
        let said = self.run(line)?;
        self.start(said.lines().find(|line| line.starts_with("holdfast ")).with_context(|| said.clone())?)
    }

    fn in_a_mount(&mut self, line: &str) -> Result<String> {
        let mount = self.cluster.mount()?;
        let said = shell(&format!("cd {}; {line}", quote(self.cluster.mounted(mount).path())), LIMIT)?;
        self.cluster.mounted(mount).unmount()?;
        Ok(said)
    }

    /// Waits until the cluster is healthy with these metadata servers and storage nodes, and reads the file.
    fn expect_repaired(&mut self, metadata: [u64; 3], storage: [u64; 3]) -> Result<()> {
        until("the repair", LIMIT, || {
            let status = self.cluster.status()?;
            let ids = |kind: &str| -> Vec<u64> {
                status[kind].as_array().into_iter().flatten().filter_map(|server| server["id"].as_u64()).collect()
            };
            ensure!(status["healthy"] == true && ids("metadata") == metadata && ids("storage") == storage, "{status}");
            Ok(())
        })?;
        assert_eq!(self.in_a_mount("cat file")?, "kept\n");
        Ok(())
    }
}

#[test]
fn each_block_of_commands_has_a_test() {
    let page = page();
    let with_blocks = page.split("\n### ").filter(|section| section.contains("```sh"));
    let titles: Vec<&str> = with_blocks.filter_map(|section| section.lines().next()).collect();
    assert_eq!(titles, [WAITS, DAMAGED, EMPTY, ON_KUBERNETES, EXPIRES]);
}

#[test]
fn status_gives_the_commands_that_start_and_replace_servers() -> Result<()> {
    if !can_mount("status_gives_the_commands_that_start_and_replace_servers", &[]) {
        return Ok(());
    }
    let mut operator = Operator::new("true")?;
    // Nothing in the cluster's directory tells where these two are.
    for (name, kind) in [("metadata-2", "metadata"), ("storage-3", "storage")] {
        operator.cluster.server(name)?.terminate(LIMIT)?;
        operator.run(&format!("mv {ON_THE_PAGE}/{name} \"{kind}'s own; place\""))?;
        operator.start(&format!("cd \"{kind}'s own; place\"; holdfast {kind} --config config.toml"))?;
    }
    until("server 1 to save both launches", LIMIT, || {
        operator
            .run(&format!("grep -a -o \"'s own; place\" {ON_THE_PAGE}/metadata-1/data/LAUNCHES | wc -l | grep -x 2"))
    })?;
    operator.started.iter_mut().try_for_each(Process::kill)?;
    operator.kill("metadata-3")?;
    operator.cluster.restart("metadata-1")?;
    for subject in ["metadata server 2", "metadata server 3", "storage node 3"] {
        let start = operator.command(subject, "Start it")?;
        operator.start(&start)?;
    }
    operator.expect_repaired([1, 2, 3], [1, 2, 3])?;

    let refusal = operator.run("holdfast admin storage replace 1").expect_err("its address is in use");
    ensure!(format!("{refusal:#}").contains("stop it first"), "{refusal:#}");
    for (name, subject) in [("storage-1", "storage node 1"), ("metadata-1", "metadata server 1")] {
        operator.kill(name)?;
        operator.run(&format!("rm -r {ON_THE_PAGE}/{name}/data"))?;
        let replace = operator.command(subject, "Or replace it")?;
        // Repeating it changes nothing.
        operator.run(&replace)?;
        operator.replace(&replace)?;
    }
    operator.expect_repaired([2, 3, 4], [2, 3, 4])
}

#[test]
fn the_runbooks_of_metadata_servers_work_as_written() -> Result<()> {
    if !can_mount("the_runbooks_of_metadata_servers_work_as_written", &[]) {
        return Ok(());
    }
    let mut operator = Operator::new("sed -i '1i resume-after = \"never\"' metadata-*/config.toml")?;
    operator.kill("metadata-2")?;
    operator.run(&format!("rm -r {ON_THE_PAGE}/metadata-2/data"))?;
    let [replace, start, remove] = &block(DAMAGED)[..] else { panic!("the block has changed") };
    operator.run(replace)?;
    operator.start(start)?;
    operator.expect_repaired([1, 3, 4], [1, 2, 3])?;
    operator.run(remove)?;

    // The power fails, and server 3 stays off.
    let running = [operator.cluster.server("metadata-1")?.pid(), operator.started[0].pid()];
    operator.run(&format!("kill -STOP {}", running.map(|pid| format!("-{}", pid.unwrap_or_default())).join(" ")))?;
    operator.kill("metadata-3")?;
    operator.started[0].kill()?;
    operator.cluster.restart("metadata-1")?;
    operator.start(start)?;
    let [proceed, replace] = &block(WAITS)[..] else { panic!("the block has changed") };
    let advises = || operator.run(&format!("{{ holdfast status || true; }} | grep -F {}", quote(proceed)));
    until("status to advise it", LIMIT, advises)?;
    ensure!(operator.run(proceed)?.trim_end().ends_with(replace));
    operator.replace(replace)?;
    operator.expect_repaired([1, 4, 5], [1, 2, 3])
}

#[test]
fn the_runbooks_of_storage_nodes_and_volumes_work_as_written() -> Result<()> {
    if !can_mount("the_runbooks_of_storage_nodes_and_volumes_work_as_written", &[]) {
        return Ok(());
    }
    let mut operator = Operator::new("true")?;
    operator.kill("storage-3")?;
    operator.run(&format!("cd {ON_THE_PAGE}/storage-3; rm -r data *.pem; mkdir data"))?;
    for line in block(EMPTY).iter().chain(&block(EXPIRES)) {
        operator.run(line)?;
    }
    operator.cluster.restart("storage-3")?;
    operator.expect_repaired([1, 2, 3], [1, 2, 3])?;

    operator.run("holdfast volume limit main --inodes 2")?;
    let raise = "holdfast volume limit --inodes 4 main";
    until("the advice", LIMIT, || operator.run(&format!("holdfast status | grep ': {raise}$'")))?;
    operator.run(raise)?;
    operator.in_a_mount("touch another")?;

    // The commands within the text. On a sound cluster, each succeeds.
    operator.run("holdfast backup create main ./backups")?;
    let page = page();
    let text: String = page.split("```").step_by(2).collect();
    let groups = ["admin", "status", "events", "volume", "backup"].map(|group| format!("holdfast {group}"));
    let is_administrative = |code: &&str| groups.iter().any(|group| code.starts_with(group.as_str()));
    let commands = text.split('`').skip(1).step_by(2).filter(is_administrative);
    let commands: std::collections::BTreeSet<&str> = commands.collect();
    ensure!(commands.len() >= 10, "{commands:?}");
    for (number, command) in commands.into_iter().enumerate() {
        let name = format!("own-{number}");
        if command.contains("NAME") {
            operator.run(&format!("holdfast volume create {name}"))?;
        }
        if command.contains("purge NAME") {
            operator.run(&format!("holdfast volume delete {name}"))?;
        }
        operator
            .run(&command.replace("NAME", &name).replace("FILE", &name).replace("ID", "1").replace("URL", "backups"))?;
    }
    Ok(())
}
