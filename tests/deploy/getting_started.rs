//! Runs docs/guide/getting-started.md as written: from the .deb, on Debian hosts with their own systemd, with reboots.

use anyhow::{Context, Result, ensure};
use holdfast_tests::cluster::temporary_folder;
use holdfast_tests::command::{holdfast, must, quote, repository, shell};
use holdfast_tests::namespaces::Network;
use holdfast_tests::process::Process;
use holdfast_tests::{Janitor, can_mount, note, report, skip, until};
use serde_json::Value;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(300);
const HOSTS: usize = 5;
/// What stands for the token on the page.
const PLACEHOLDER: &str = "holdfast1_TOKEN";

/// A container with systemd as its first process.
struct Machine {
    nspawn: Process,
    /// The prefix of its cgroups' names.
    cgroup: String,
    boots: u32,
}

impl Machine {
    fn new(name: &str, root: &Path, network: &Network, janitor: &Janitor) -> Result<Self> {
        let cgroup = format!("holdfast-test-{}-{name}", std::process::id());
        let cgroups = format!("/sys/fs/cgroup/{{,systemd/,unified/}}{cgroup}-*");
        // systemd-nspawn does not take its container along when it is killed.
        janitor.promise(&format!(
            "for try in $(seq 100); do find {cgroups} -name cgroup.procs -exec cat {{}} + | xargs -r kill -9; \
             find {cgroups} -depth -type d -delete; ls -d {cgroups} | grep -q . || break; sleep 0.1; done"
        ))?;
        // The page makes the mount point immutable, which would keep the folder from being removed.
        janitor.promise(&format!("chattr -i {}", quote(root.join("mnt/main"))))?;
        let mut words = network.on(name)?;
        let boot = format!("exec {} {} {cgroup}-$BOOT", quote(repository().join("tests/deploy/boot.sh")), quote(root));
        words.extend(["unshare", "--mount", "bash", "-c", &boot].map(str::to_owned));
        Ok(Self { nspawn: Process::new(name, words, &root.with_extension("log"), janitor), cgroup, boots: 0 })
    }

    fn boot(&mut self) -> Result<()> {
        self.boots += 1;
        self.nspawn.set_variable("BOOT", &self.boots.to_string());
        self.nspawn.start()?;
        let has_booted = || self.run("systemctl is-active multi-user.target");
        until("the boot", LIMIT, has_booted).map(drop).with_context(|| self.nspawn.log_tail())
    }

    fn power_off(&mut self) -> Result<()> {
        // The command may be killed by the shutdown that it starts.
        let _ = self.run("systemctl poweroff");
        self.nspawn.wait_ended(LIMIT).map(drop)
    }

    /// Runs lines of shell as root. Returns their standard output.
    fn run(&self, lines: &str) -> Result<String> {
        let nspawn = self.nspawn.pid().context("the machine is off")?;
        let children = std::fs::read_to_string(format!("/proc/{nspawn}/task/{nspawn}/children"))?;
        let is_init =
            |pid: &&str| std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|is| is == "systemd\n");
        let init = children.split_whitespace().find(is_init).context("systemd has not started")?;
        let mut command = Command::new("nsenter");
        command.args([
            "--target",
            init,
            "--all",
            "env",
            "--ignore-environment",
            "--chdir=/opt",
            "PATH=/usr/sbin:/usr/bin",
        ]);
        must(command.args(["bash", "-e", "-o", "pipefail", "-c", lines]), LIMIT).context(self.cgroup.clone())
    }

    /// Waits until the cluster is healthy, and returns the ids of its voters and of its storage nodes.
    fn healthy(&self) -> Result<(Vec<u64>, Vec<u64>)> {
        let status = until("a healthy cluster", LIMIT, || self.run("holdfast admin status --strict --json"))?;
        let status: Value = serde_json::from_str(&status)?;
        let ids = |kind: &str, place: &str| {
            let all = status[kind].as_array().into_iter().flatten();
            all.filter(|server| server["place"] == place).filter_map(|server| server["id"].as_u64()).collect()
        };
        Ok((ids("metadata", "voter"), ids("storage", "in")))
    }
}

/// The hosts, and a reader who follows the page on them.
struct Reader {
    machines: Vec<Machine>,
    page: String,
    /// The last token that was printed.
    token: String,
    blocks_run: usize,
}

impl Reader {
    fn host(&self, number: usize) -> &Machine {
        &self.machines[number - 1]
    }

    /// Runs each block of a section on the hosts that its first line names.
    fn follow(&mut self, section: u32) -> Result<()> {
        let page = self.page.clone();
        let text =
            page.split("\n## ").find(|text| text.starts_with(&format!("{section}. "))).context("no such section")?;
        for block in text.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()) {
            let place =
                block.lines().next().and_then(|line| line.strip_prefix("# on ")).context("a block names no host")?;
            let is_named =
                |number: &usize| place == "every host" || place.split(' ').any(|word| word == number.to_string());
            for number in (1..=HOSTS).filter(is_named) {
                let said = self.host(number).run(&block.replace(PLACEHOLDER, &self.token))?;
                if let Some(token) = said.split_whitespace().find(|word| word.starts_with("holdfast1_")) {
                    self.token = token.into();
                }
                ensure!(!block.contains("cat ") || said.ends_with("hello\n"), "host {number} read: {said}");
            }
            self.blocks_run += 1;
        }
        Ok(())
    }
}

#[test]
fn getting_started_works_as_written_through_reboots() -> Result<()> {
    let name = "getting_started::getting_started_works_as_written_through_reboots";
    if !report::long() {
        skip(name, "it boots five hosts: `cargo xtask test --long` runs it");
        return Ok(());
    }
    if !can_mount(name, &["systemd-nspawn", "dpkg-shlibdeps", "ip", "nsenter"]) {
        return Ok(());
    }
    let debian = std::env::var_os("HOLDFAST_TEST_DEBIAN")
        .context("HOLDFAST_TEST_DEBIAN names a Debian root with systemd; `cargo xtask plugins --long` makes one")?;
    let janitor = Janitor::start()?;
    let folder = temporary_folder("hosts", None, &janitor)?;
    let mut build = Command::new(repository().join("deploy/package/build.sh"));
    let packages = must(build.arg(holdfast()?).arg(&folder).env("DPKG_DEB_COMPRESSOR_LEVEL", "1"), LIMIT)?;
    let package = packages.lines().next().context("no package was built")?;
    let names: Vec<String> = (1..=HOSTS).map(|number| format!("host{number}")).collect();
    let network = Network::create(&names, &janitor)?;
    let mut machines = Vec::new();
    for name in &names {
        let root = folder.join(name);
        let (from, to, package) = (quote(&debian), quote(&root), quote(package));
        shell(&format!("cp -a {from} {to}; cp {package} {to}/opt; echo {name} >{to}/etc/hostname"), LIMIT)?;
        let mut machine = Machine::new(name, &root, &network, &janitor)?;
        machine.boot()?;
        machines.push(machine);
    }
    let page = std::fs::read_to_string(repository().join("docs/guide/getting-started.md"))?;
    let mut reader = Reader { machines, page, token: String::new(), blocks_run: 0 };

    let started = Instant::now();
    (1..=4).try_for_each(|section| reader.follow(section))?;
    note(&format!("from the package to a mount on three hosts: {} s", started.elapsed().as_secs()));
    assert_eq!(reader.host(1).healthy()?, (vec![1, 2, 3], vec![1, 2, 3]));
    for voter in 1..=3 {
        let administer = "systemctl is-enabled holdfast-host; test -s /etc/holdfast/ca/ca.key; holdfast host list";
        until("a voter that administers", LIMIT, || reader.host(voter).run(administer))?;
    }
    reader.host(2).run("test \"$(stat -c %U /proc/$(systemctl show -P MainPID holdfast-storage@2))\" = holdfast")?;

    reboot_each(&mut reader)?;
    boot_before_the_quorum(&mut reader)?;
    // Repeating a command changes nothing.
    (2..=3).try_for_each(|section| reader.follow(section))?;
    let repeated = 3;

    reader.follow(6)?;
    assert_eq!(reader.blocks_run - repeated, reader.page.matches("```sh").count(), "every block has run");
    assert_eq!(reader.host(1).healthy()?, (vec![1, 3, 4], vec![1, 3, 4]));
    let left = "find /etc/holdfast /var/lib/holdfast /srv/holdfast -mindepth 1; find /etc/systemd -name 'holdfast*'";
    assert_eq!(reader.host(2).run(left)?, "", "host 2 keeps nothing");
    reader.host(5).run("test ! -e /etc/holdfast/admin; test ! -e /etc/holdfast/ca")?;
    replace_host_3(&mut reader)?;
    follow_remedies(&reader)?;
    reader.machines.iter_mut().try_for_each(Machine::power_off)
}

/// Host 4's servers are stopped, and then it loses its metadata. The commands in status repair both.
fn follow_remedies(reader: &Reader) -> Result<()> {
    let command = |subject: &str, purpose: &str| {
        until(&format!("a command for {subject}"), LIMIT, || {
            let status: Value = serde_json::from_str(&reader.host(1).run("holdfast admin status --json || true")?)?;
            let findings = status["findings"].as_array().into_iter().flatten();
            let about = findings.filter(|finding| finding["subject"] == subject);
            let mut steps = about.flat_map(|finding| finding["steps"].as_array().into_iter().flatten());
            let step = steps.find(|step| step["purpose"].as_str().is_some_and(|text| text.starts_with(purpose)));
            Ok(step.and_then(|step| step["command"].as_str()).with_context(|| status.to_string())?.to_owned())
        })
    };
    // A unit with another name shows that the node has reported it.
    reader.host(4).run(
        "systemctl stop holdfast-storage@4
         cp /usr/lib/systemd/system/holdfast-storage@.service /etc/systemd/system/disks@.service
         systemctl start disks@4",
    )?;
    reader.host(1).healthy()?;
    reader.host(4).run("systemctl stop disks@4")?;
    ensure!(reader.host(4).run(&command("storage node 4", "Read its log")?)?.contains("ready role=storage id=4"));
    let start = command("storage node 4", "Start it")?;
    assert_eq!(start, "systemctl start disks@4");
    reader.host(4).run(&start)?;
    reader.host(1).healthy()?;

    reader.host(4).run("systemctl stop holdfast-metadata@4; rm -r /var/lib/holdfast/metadata-4")?;
    reader.host(1).run(&command("metadata server 4", "Or replace it")?)?;
    until("the replacement", LIMIT, || {
        let (voters, _) = reader.host(1).healthy()?;
        ensure!(voters == [1, 5, 6], "the voters are {voters:?}");
        Ok(())
    })
}

/// While each host is off, another mounts and writes.
fn reboot_each(reader: &mut Reader) -> Result<()> {
    for (off, other) in [(1, 2), (2, 3), (3, 2)] {
        reader.machines[off - 1].power_off()?;
        reader
            .host(other)
            .run(&format!("umount /mnt/main; mount /mnt/main; echo {off} >/mnt/main/off; sync /mnt/main/off"))?;
        reader.machines[off - 1].boot()?;
        reader.host(1).healthy()?;
        if off == 1 {
            reader.host(off).run("holdfast mount main /mnt/main --background")?;
        }
        until("the mount", LIMIT, || reader.host(off).run("mountpoint /mnt/main"))?;
        assert_eq!(reader.host(off).run("cd /mnt/main; cat greeting off")?, format!("hello\n{off}\n"));
    }
    Ok(())
}

/// Host 2 is up alone for longer than systemd's default timeout. It has a service that needs the volume.
fn boot_before_the_quorum(reader: &mut Reader) -> Result<()> {
    reader.machines[..3].iter_mut().try_for_each(Machine::power_off)?;
    reader.machines[1].boot()?;
    reader.host(2).run("systemd-run --no-block -p RequiresMountsFor=/mnt/main cp /mnt/main/greeting /run/seen")?;
    std::thread::sleep(Duration::from_secs(100));
    let refusal = reader.host(2).run("mkdir /mnt/main/early").expect_err("the mount point is immutable");
    ensure!(format!("{refusal:#}").contains("not permitted"), "{refusal:#}");
    reader.machines[0].boot()?;
    reader.machines[2].boot()?;
    until("the service", LIMIT, || reader.host(2).run("grep hello /run/seen"))?;
    until("the mount", LIMIT, || reader.host(3).run("mountpoint /mnt/main"))?;
    reader.host(1).healthy().map(drop)
}

/// Host 3 loses everything, and joins again at its address, with a disk that the unit does not name.
fn replace_host_3(reader: &mut Reader) -> Result<()> {
    reader.host(3).run(
        "umount /mnt/main; systemctl disable --now holdfast-host holdfast-metadata@3 holdfast-storage@3
         rm -r /etc/holdfast /var/lib/holdfast /srv/holdfast",
    )?;
    let join = format!("holdfast host join {} --disk '/mnt/disk 100%'", reader.token);
    reader.host(3).run(&join)?;
    until("the replacement", LIMIT, || {
        let servers = reader.host(1).healthy()?;
        ensure!(servers == (vec![1, 4, 5], vec![1, 4, 5]), "the servers are {servers:?}");
        Ok(())
    })?;
    assert_eq!(reader.host(3).run("mount /mnt/main; cat /mnt/main/greeting")?, "hello\n");
    Ok(())
}
