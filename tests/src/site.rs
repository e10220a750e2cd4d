//! A cluster of three metadata servers and three storage nodes in which each process may run another build.
//!
//! Everything runs in a network namespace of its own, so a cluster that was created elsewhere can use its configured
//! ports.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::cluster::temporary_folder;
use crate::command::{Said, holdfast, must, quote, run};
use crate::janitor::Janitor;
use crate::namespaces::Network;
use crate::process::Process;

/// The servers, in the order of an upgrade.
pub const SERVERS: [&str; 6] = ["metadata-1", "metadata-2", "metadata-3", "storage-1", "storage-2", "storage-3"];
/// The timeout for every wait.
pub const LIMIT: Duration = Duration::from_secs(120);

/// Replaces a program as a package manager does, by renaming.
///
/// # Errors
/// When it cannot be written.
pub fn install(bytes: &[u8], program: &Path) -> Result<()> {
    let partial = program.with_extension("new");
    std::fs::write(&partial, bytes)?;
    std::fs::set_permissions(&partial, std::fs::Permissions::from_mode(0o755))?;
    Ok(std::fs::rename(partial, program)?)
}

/// The cluster's folder and processes.
#[derive(Debug)]
pub struct Site {
    folder: PathBuf,
    /// A command prefix that enters the namespace.
    enter: Vec<String>,
    processes: BTreeMap<String, Process>,
    // Last: fields are dropped in order, and this one cleans up.
    janitor: Janitor,
}

impl Site {
    /// An empty site. The caller fills [`Site::cluster`].
    ///
    /// # Errors
    /// When the folder or the namespace cannot be made.
    pub fn new() -> Result<Self> {
        let janitor = Janitor::start()?;
        let folder = temporary_folder("site", None, &janitor)?;
        let enter = Network::create(&["site".into()], &janitor)?.on("site")?;
        Ok(Self { folder, enter, processes: BTreeMap::new(), janitor })
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The janitor, which cleans up when the site is dropped.
    pub fn janitor(&self) -> &Janitor {
        &self.janitor
    }

    /// The folder that `holdfast init` writes.
    pub fn cluster(&self) -> PathBuf {
        self.folder.join("cluster")
    }

    /// Writes a new cluster's configuration with a program.
    ///
    /// # Errors
    /// When `holdfast init` fails.
    pub fn init(&self, program: &Path) -> Result<()> {
        must(Command::new(program).arg("init").arg(self.cluster()).args(["--groups", "8"]), LIMIT).map(drop)
    }

    /// Tells a mount to switch to the binary that is now at the path from which it was started.
    ///
    /// # Errors
    /// When it does not run.
    pub fn upgrade_mount(&mut self, name: &str) -> Result<()> {
        let supervisor = self.process(name)?.pid().and_then(Pid::from_raw).context("the mount has ended")?;
        Ok(kill_process(supervisor, Signal::USR2)?)
    }

    /// A process by its name.
    ///
    /// # Errors
    /// When it was never started.
    pub fn process(&mut self, name: &str) -> Result<&mut Process> {
        self.processes.get_mut(name).with_context(|| format!("{name} was never started"))
    }

    /// Starts a program in the site's network, and does not wait for it.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn spawn(&mut self, name: &str, program: &Path, words: &[&str]) -> Result<()> {
        let mut command = self.enter.clone();
        command.push(program.to_string_lossy().into_owned());
        command.extend(words.iter().map(ToString::to_string));
        let mut process = Process::new(name, command, &self.folder.join(format!("{name}.log")), &self.janitor);
        process.start()?;
        self.processes.insert(name.into(), process);
        Ok(())
    }

    /// Starts servers with a program, and does not wait for them.
    ///
    /// # Errors
    /// When the program cannot be started.
    pub fn launch(&mut self, names: &[&str], program: &Path) -> Result<()> {
        for name in names {
            let (role, config) =
                (name.split('-').next().unwrap_or(name), self.cluster().join(name).join("config.toml"));
            self.spawn(name, program, &[role, "--config", &config.to_string_lossy()])?;
        }
        Ok(())
    }

    /// Starts servers with a program, and waits until the cluster is healthy.
    ///
    /// # Errors
    /// When one does not become ready, or the cluster not healthy.
    pub fn start(&mut self, names: &[&str], program: &Path) -> Result<()> {
        self.launch(names, program)?;
        for name in names {
            self.process(name)?.wait_ready(LIMIT)?;
        }
        self.wait_healthy()
    }

    /// Stops a process with `SIGTERM`.
    ///
    /// # Errors
    /// When it does not end with success.
    pub fn stop(&mut self, name: &str) -> Result<()> {
        let status = self.process(name)?.terminate(LIMIT)?;
        ensure!(status.success(), "{name} ended with {status}");
        Ok(())
    }

    /// Mounts a volume with a program on the folder `name`, which also names the process. Returns the mount point.
    ///
    /// # Errors
    /// When the mount does not become ready.
    pub fn mount(&mut self, name: &str, program: &Path, volume: &str, options: &str) -> Result<PathBuf> {
        let (at, file) = (self.folder.join(name), self.cluster().join("cluster.toml"));
        std::fs::create_dir_all(&at)?;
        self.janitor.promise(&format!("umount -l {}", quote(&at)))?;
        let words = ["mount", "--cluster", &file.to_string_lossy(), "-o", options, volume, &at.to_string_lossy()];
        self.spawn(name, program, &words)?;
        self.process(name)?.wait_ready(LIMIT)?;
        Ok(at)
    }

    /// Runs `holdfast admin` of the build under test.
    ///
    /// # Errors
    /// When it does not end in time.
    pub fn try_admin(&self, words: &[&str]) -> Result<Said> {
        let mut command = Command::new(&self.enter[0]);
        command.args(&self.enter[1..]).arg(holdfast()?).args(["admin", "--cluster"]);
        run(command.arg(self.cluster().join("cluster.toml")).args(words), LIMIT)
    }

    /// Runs a `holdfast admin` command that must succeed. Returns its standard output.
    ///
    /// # Errors
    /// With its output when it fails.
    pub fn admin(&self, words: &[&str]) -> Result<String> {
        let said = self.try_admin(words)?;
        ensure!(said.success, "admin {} failed:\n{}{}", words.join(" "), said.stdout, said.stderr);
        Ok(said.stdout)
    }

    /// Like [`Site::admin`], with `--json`.
    ///
    /// # Errors
    /// As [`Site::admin`].
    pub fn admin_json(&self, words: &[&str]) -> Result<Value> {
        Ok(serde_json::from_str(&self.admin(&[words, &["--json"]].concat())?)?)
    }

    /// The metrics of a server that is ready.
    ///
    /// # Errors
    /// When it does not answer.
    pub fn metrics(&self, name: &str) -> Result<String> {
        let address = crate::metrics::address(&self.folder, name)?;
        let mut command = Command::new(&self.enter[0]);
        command.args(&self.enter[1..]).args(["curl", "--fail", "--silent", "--noproxy", "*"]);
        must(command.arg(format!("http://{address}/metrics")), LIMIT)
    }

    /// Waits until `admin status` exits with 0.
    ///
    /// # Errors
    /// With the status when it does not.
    pub fn wait_healthy(&self) -> Result<()> {
        crate::until("a healthy cluster", LIMIT, || self.admin(&["status"])).map(drop)
    }

    /// The last lines of every log.
    pub fn log_tails(&self) -> String {
        self.processes.values().map(Process::log_tail).collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.log_tails());
        }
    }
}
