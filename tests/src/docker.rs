//! Several Docker hosts on one machine, each with an engine, a plugin and containers in its own namespaces.
//!
//! Each is a [`Host`]. Tests reach an engine from outside, through a socket in its folder.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::cluster::Cluster;
use crate::command::{Said, find, holdfast, must, quote, repository, run, shell};
use crate::host::{Host, child_of};
use crate::process::Process;

/// Programs that the suite needs in addition to those for mounts.
pub const PROGRAMS: [&str; 5] = ["pgrep", "dockerd", "docker", "busybox", "nsenter"];
/// The image that every engine has: busybox and nothing else.
pub const IMAGE: &str = "small";
/// The busybox applets in the image.
const APPLETS: [&str; 8] = ["sh", "cat", "ls", "sleep", "sync", "echo", "touch", "true"];
/// The timeout for an engine's start on a busy machine.
const START_LIMIT: Duration = Duration::from_secs(60);
/// The timeout for one Docker command. It exceeds the engine's timeout for a plugin.
const COMMAND_LIMIT: Duration = Duration::from_secs(130);

/// A host with an engine.
#[derive(Debug)]
pub struct DockerHost {
    name: String,
    folder: PathBuf,
    /// The underlying host.
    pub machine: Host,
    engine: Process,
    plugin: Process,
}

impl DockerHost {
    /// Starts the named host of the cluster's network with its plugin and engine, and loads the image.
    ///
    /// # Errors
    /// When a namespace cannot be made, or something does not start; the end of its log is in the error.
    pub fn start(cluster: &Cluster, name: &str) -> Result<Self> {
        let mut host = Self::boot(cluster, name)?;
        host.start_plugin()?;
        host.start_engine()?;
        host.import()?;
        Ok(host)
    }

    /// Cuts the host's power, then starts its plugin with further flags and its engine. Does not wait for the engine,
    /// which answers only after it has tried to restart its containers.
    ///
    /// # Errors
    /// When something does not start.
    pub fn reboot(&mut self, cluster: &Cluster, plugin_flags: &[&str]) -> Result<()> {
        self.machine.end();
        self.engine.wait_ended(START_LIMIT)?;
        self.plugin.wait_ended(START_LIMIT)?;
        // A real host keeps these files in `/run`, which a reboot empties.
        std::fs::remove_dir_all(self.folder.join("exec"))?;
        std::fs::remove_file(self.folder.join("engine.pid"))?;
        *self = Self::boot(cluster, &self.name)?;
        self.plugin.add_words(plugin_flags);
        self.start_plugin()?;
        self.engine.start()
    }

    /// Starts a host without a plugin or an engine.
    fn boot(cluster: &Cluster, name: &str) -> Result<Self> {
        let janitor = cluster.janitor();
        let folder = cluster.folder().join(format!("docker-{name}"));
        let log = |what: &str| folder.join(format!("{what}.log"));
        let machine = Host::start(cluster, name, &folder)?;
        let plugin = machine.inside(&Self::plugin_command(cluster, &folder)?)?;
        let engine = machine.inside(&Self::engine_command(&folder)?)?;
        let plugin = Process::new(&format!("{name}-plugin"), plugin, &log("plugin"), janitor);
        let engine = Process::new(&format!("{name}-engine"), engine, &log("engine"), janitor);
        Ok(Self { name: name.to_owned(), folder, machine, engine, plugin })
    }

    fn plugin_command(cluster: &Cluster, folder: &Path) -> Result<Vec<String>> {
        let mut words = vec![holdfast()?.to_string_lossy().into_owned(), "docker-plugin".to_owned()];
        // The same as in its systemd unit.
        words.push("--mounts-outlive=cgroup".to_owned());
        for (key, value) in [("--cluster", cluster.file()), ("--state-dir", folder.join("state"))] {
            words.extend([key.to_owned(), value.to_string_lossy().into_owned()]);
        }
        Ok(words)
    }

    fn engine_command(folder: &Path) -> Result<Vec<String>> {
        let mut words = vec![find("dockerd").context("dockerd")?.to_string_lossy().into_owned()];
        for word in ["--iptables=false", "--ip-masq=false", "--bridge=none", "--storage-driver=vfs"] {
            words.push(word.to_owned());
        }
        // These namespaces have no systemd.
        words.push("--exec-opt=native.cgroupdriver=cgroupfs".to_owned());
        for (key, value) in [("--data-root", "data"), ("--exec-root", "exec"), ("--pidfile", "engine.pid")] {
            words.extend([key.to_owned(), folder.join(value).to_string_lossy().into_owned()]);
        }
        words.push(format!("--host=unix://{}", folder.join("engine.sock").display()));
        // The configuration of the machine's own engine must not apply to this one.
        let config = folder.join("engine.json");
        std::fs::write(&config, "{}")?;
        words.push(format!("--config-file={}", config.display()));
        Ok(words)
    }

    /// Starts the plugin, and waits until it serves.
    ///
    /// # Errors
    /// When it does not.
    pub fn start_plugin(&mut self) -> Result<String> {
        self.plugin.start()?;
        self.plugin.wait_ready(START_LIMIT)
    }

    /// Kills the plugin with `kill -9`, in the middle of any request.
    ///
    /// # Errors
    /// When it does not run.
    pub fn kill_plugin(&mut self) -> Result<()> {
        end(&mut self.plugin, Signal::KILL)
    }

    /// Stops the plugin as its host's shutdown would.
    ///
    /// # Errors
    /// When it does not end.
    pub fn stop_plugin(&mut self) -> Result<()> {
        end(&mut self.plugin, Signal::TERM)
    }

    /// Starts the engine, and waits until it answers.
    ///
    /// # Errors
    /// When it does not.
    pub fn start_engine(&mut self) -> Result<()> {
        self.engine.start()?;
        crate::until("the engine to answer", START_LIMIT, || {
            ensure!(self.engine.is_running(), "the engine ended\n{}", self.engine.log_tail());
            let said = self.try_docker(&["version"])?;
            if said.success { Ok(()) } else { bail!("{}", said.stderr) }
        })
    }

    /// Stops the engine, and with it its containers.
    ///
    /// # Errors
    /// When it does not end.
    pub fn stop_engine(&mut self) -> Result<()> {
        end(&mut self.engine, Signal::TERM)
    }

    /// Kills the engine with `kill -9`. Its containers keep running until it restarts.
    ///
    /// # Errors
    /// When it does not run.
    pub fn kill_engine(&mut self) -> Result<()> {
        end(&mut self.engine, Signal::KILL)
    }

    fn import(&self) -> Result<()> {
        let busybox = find("busybox").context("busybox")?;
        let (tree, bin) = (self.folder.join("tree"), self.folder.join("tree/bin"));
        std::fs::create_dir_all(&bin)?;
        std::fs::copy(busybox, bin.join("busybox"))?;
        for applet in APPLETS {
            std::os::unix::fs::symlink("busybox", bin.join(applet))?;
        }
        let archive = self.folder.join("image.tar");
        shell(&format!("tar -C {} -cf {} .", quote(&tree), quote(&archive)), START_LIMIT)?;
        self.docker(&["import", &archive.to_string_lossy(), IMAGE])?;
        Ok(())
    }

    fn command(&self, words: &[&str]) -> Result<Command> {
        let mut command = Command::new(find("docker").context("docker")?);
        command.arg("--host").arg(format!("unix://{}", self.folder.join("engine.sock").display()));
        // The user who runs the tests may be logged in to a registry.
        command.args(words).env("DOCKER_CONFIG", &self.folder).env_remove("DOCKER_HOST").env_remove("DOCKER_CONTEXT");
        Ok(command)
    }

    /// Runs `docker` with these arguments and returns its output.
    ///
    /// # Errors
    /// When it fails, with its output.
    pub fn docker(&self, words: &[&str]) -> Result<String> {
        Ok(must(&mut self.command(words)?, COMMAND_LIMIT)?.trim().to_owned())
    }

    /// Runs `docker` with these arguments on another thread.
    ///
    /// # Errors
    /// When `docker` is not installed.
    pub fn spawn_docker(&self, words: &[&str]) -> Result<std::thread::JoinHandle<Result<String>>> {
        let mut command = self.command(words)?;
        Ok(std::thread::spawn(move || must(&mut command, COMMAND_LIMIT)))
    }

    /// Runs `docker` with these arguments, and allows it to fail.
    ///
    /// # Errors
    /// When it times out.
    pub fn try_docker(&self, words: &[&str]) -> Result<Said> {
        run(&mut self.command(words)?, COMMAND_LIMIT)
    }

    /// Runs `podman` on this host with these arguments, and allows it to fail. It has the image after
    /// [`DockerHost::set_up_podman`].
    ///
    /// # Errors
    /// When it times out.
    pub fn try_podman(&self, words: &[&str]) -> Result<Said> {
        let config = format!("CONTAINERS_CONF={}", self.folder.join("containers.conf").display());
        let words = self.machine.inside(&[&["env", &config, "podman", "--storage-driver=vfs"], words].concat())?;
        run(Command::new(&words[0]).args(&words[1..]), COMMAND_LIMIT)
    }

    /// Runs `podman` with these arguments and returns its output.
    ///
    /// # Errors
    /// When it fails, with its output.
    pub fn podman(&self, words: &[&str]) -> Result<String> {
        let said = self.try_podman(words)?;
        ensure!(said.success, "podman {} failed:\n{}{}", words.join(" "), said.stdout, said.stderr);
        Ok(said.stdout.trim().to_owned())
    }

    /// Configures Podman as the manual says, and loads the image.
    ///
    /// # Errors
    /// When Podman fails.
    pub fn set_up_podman(&self) -> Result<()> {
        let guide = std::fs::read_to_string(repository().join("docs/guide/docker.md"))?;
        let (_, rest) = guide.split_once("```toml\n[engine]\n").context("the guide's settings for Podman")?;
        let settings = rest.split("```").next().unwrap_or_default();
        // These namespaces have no systemd, and their root may not raise its limits.
        let local = "[containers]\ndefault_ulimits = []\n[engine]\nruntime = \"runc\"\ncgroup_manager = \"cgroupfs\"\n\
            events_logger = \"none\"\nlock_type = \"file\"\n";
        std::fs::write(self.folder.join("containers.conf"), format!("{local}{settings}"))?;
        self.podman(&["import", &self.folder.join("image.tar").to_string_lossy(), IMAGE]).map(drop)
    }

    /// Creates a volume with options.
    ///
    /// # Errors
    /// When the engine or the plugin refuses.
    pub fn create_volume(&self, name: &str, options: &[&str]) -> Result<String> {
        let mut words = vec!["volume", "create", "--driver", "holdfast"];
        words.extend(options.iter().flat_map(|option| ["--opt", *option]));
        words.push(name);
        self.docker(&words)
    }

    /// Starts a container that has a volume at `/data`, and runs a line of shell in it.
    ///
    /// # Errors
    /// When it does not start.
    pub fn start_container(&self, name: &str, volume: &str, line: &str) -> Result<String> {
        let mount = format!("{volume}:/data");
        let words =
            ["run", "--detach", "--stop-timeout=1", "--network=none", "--volume-driver=holdfast", "--name", name];
        self.docker(&[&words[..], &["--volume", &mount, IMAGE, "/bin/sh", "-c", line]].concat())
    }

    /// Runs a shell line to completion in a new container with a volume at `/data`, and returns its output.
    ///
    /// # Errors
    /// When it fails.
    pub fn run_container(&self, volume: &str, line: &str) -> Result<String> {
        let mount = format!("{volume}:/data");
        let words = ["run", "--rm", "--network=none", "--volume-driver=holdfast", "--volume", &mount, IMAGE];
        self.docker(&[&words[..], &["/bin/sh", "-c", line]].concat())
    }

    /// What `docker volume inspect` shows of a volume.
    ///
    /// # Errors
    /// When there is none.
    pub fn inspect_volume(&self, name: &str) -> Result<Value> {
        let shown: Value = serde_json::from_str(&self.docker(&["volume", "inspect", name])?)?;
        Ok(shown[0].clone())
    }

    /// Sends `kill -9` to a process and its group. The pid is the one inside this host.
    ///
    /// # Errors
    /// When there is none.
    pub fn kill_group_of(&self, pid: i64) -> Result<()> {
        // The fifth field of a process's `stat` (proc(5)).
        let line = format!("read -r _ _ _ _ group _ < /proc/{pid}/stat && kill -9 -$group");
        self.machine.shell(&line)?;
        Ok(())
    }

    /// The Holdfast volumes mounted on this host, according to the kernel.
    ///
    /// # Errors
    /// When the host is gone.
    pub fn mounted(&self) -> Result<Vec<String>> {
        let table = std::fs::read_to_string(format!("/proc/{}/mountinfo", self.machine.first()?))?;
        let of = |line: &str| line.split_once(".holdfast holdfast:").map(|(_, rest)| rest.to_owned());
        let first = |rest: String| rest.split(' ').next().map(str::to_owned);
        // Skip the machine's other mounts, which were copied when the host was created.
        let folder = self.folder.to_string_lossy();
        let ours = table.lines().filter(|line| line.contains(&*folder));
        Ok(ours.filter_map(of).filter_map(first).collect())
    }

    /// What the plugin has logged.
    pub fn plugin_log(&self) -> String {
        self.plugin.log()
    }

    /// A file of the plugin's state directory.
    ///
    /// # Errors
    /// When there is none.
    pub fn plugin_state(&self, file: &str) -> Result<String> {
        Ok(std::fs::read_to_string(self.folder.join("state").join(file))?)
    }

    /// The ends of its logs, those of its mounts included.
    pub fn log_tails(&self) -> String {
        let of_mounts = shell(&format!("tail -n 20 {}/log/holdfast/*.log || true", quote(&self.folder)), START_LIMIT);
        [self.plugin.log_tail(), self.engine.log_tail(), of_mounts.unwrap_or_default()].join("\n")
    }
}

impl Drop for DockerHost {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.log_tails());
        }
        self.machine.end();
        let _ = (self.engine.wait_ended(START_LIMIT), self.plugin.wait_ended(START_LIMIT));
    }
}

/// Signals the child that a process waits for, and waits until both have exited.
fn end(process: &mut Process, signal: Signal) -> Result<()> {
    let child = child_of(process)?;
    kill_process(Pid::from_raw(child).context("a process id")?, signal)?;
    process.wait_ended(START_LIMIT)?;
    Ok(())
}
