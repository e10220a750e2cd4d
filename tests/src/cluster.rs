//! A cluster of separate processes, driven through the user's command line.
//!
//! Servers are named `metadata-N` and `storage-N`, and mounts `mount-N`. Everything lives in one temporary folder. When
//! a test fails, the end of each log is printed before the folder is removed.

mod outages;

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use serde_json::Value;

use crate::command::{holdfast, holdfast_with_faults, must, quote, run};
use crate::janitor::Janitor;
use crate::mount::{Mount, Wanted};
use crate::namespaces::Network;
use crate::power::PowerDomain;
use crate::process::Process;

const START_LIMIT: Duration = Duration::from_secs(60);
const SCRUB_LIMIT: Duration = Duration::from_secs(300);
/// How long no group may move before the cluster counts as at rest. Moves are planned once a second.
const REST: Duration = Duration::from_secs(2);

/// The shape of a cluster.
#[derive(Debug, Clone)]
pub struct Options {
    /// Metadata servers.
    pub metadata: u32,
    /// Storage nodes.
    pub storage: u32,
    /// Replicas of each chunk.
    pub replicas: u32,
    /// Groups of the pool, a power of two; the default of `init` if not given.
    pub groups: Option<u32>,
    /// Gives each server its own host (network namespace). Mounts use the hosts `client` and `client-2`, and the
    /// administrator uses `admin`.
    pub namespaces: bool,
    /// Further hosts for mounts, from `client-3` on.
    pub more_hosts: u32,
    /// Puts each server's folder on a disk whose power can be cut.
    pub power_loss: bool,
    /// Storage nodes skip every sync, for the control run of a power cut, which must lose data. Metadata servers still
    /// sync, so that the cluster recovers and shows the loss.
    pub skip_sync: bool,
    /// Servers that get a small disk, each with its size in bytes.
    pub small_disks: Option<(Vec<String>, u64)>,
    /// How long a storage disk may be offline before it is replaced, in `init`'s syntax; its default if not given.
    pub out_after: Option<&'static str>,
    /// Uses the fault-injection build, see [`Cluster::fail`]. No fault is active at first.
    pub faults: bool,
    /// Disks of each storage node; they are numbered from 1.
    pub disks: u32,
    /// Slices of each storage node; the host's default if not given.
    pub slices: Option<u32>,
    /// The `cache` of each metadata server; its default if not given.
    pub metadata_cache: Option<&'static str>,
    /// The parent of the cluster's folder; [`data_folder`] if not given.
    pub folder: Option<PathBuf>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            metadata: 3,
            storage: 3,
            replicas: 3,
            groups: None,
            namespaces: false,
            more_hosts: 0,
            power_loss: false,
            skip_sync: false,
            small_disks: None,
            out_after: None,
            faults: false,
            disks: 1,
            slices: None,
            metadata_cache: None,
            folder: None,
        }
    }
}

/// A cluster of processes.
#[derive(Debug)]
pub struct Cluster {
    folder: PathBuf,
    servers: Vec<Process>,
    mounts: Vec<Mount>,
    network: Option<Network>,
    power: Option<PowerDomain>,
    // Last: fields are dropped in order, and this one cleans up.
    janitor: Janitor,
}

impl Cluster {
    /// Creates a cluster, starts its servers and waits until it is healthy.
    ///
    /// # Errors
    /// When the binary is missing, or a server does not become ready; the end of its log is in the error.
    pub fn start(options: &Options) -> Result<Self> {
        let mut cluster = Self::prepare(options)?;
        cluster.start_all()?;
        Ok(cluster)
    }

    /// Creates a cluster without starting it.
    ///
    /// # Errors
    /// When the binary is missing, or a disk or network cannot be created.
    pub fn prepare(options: &Options) -> Result<Self> {
        let janitor = Janitor::start()?;
        let folder = temporary_folder("cluster", options.folder.as_deref(), &janitor)?;
        let names: Vec<String> = (1..=options.metadata)
            .map(|n| format!("metadata-{n}"))
            .chain((1..=options.storage).map(|n| format!("storage-{n}")))
            .collect();
        let mut cluster = Self { folder, servers: Vec::new(), mounts: Vec::new(), network: None, power: None, janitor };
        if options.namespaces {
            let mut hosts = names.clone();
            hosts.extend(["client", "client-2", "admin"].map(str::to_string));
            hosts.extend((0..options.more_hosts).map(|n| format!("client-{}", n + 3)));
            cluster.network = Some(Network::create(&hosts, &cluster.janitor)?);
        }
        cluster.init(options)?;
        if let Some((of, bytes)) = &options.small_disks {
            let mut domain = PowerDomain::with_disks_of(&cluster.folder, *bytes, &cluster.janitor);
            for name in of {
                domain.add(&cluster.folder.join("cluster").join(name))?;
            }
            cluster.power = Some(domain);
        }
        if options.power_loss {
            let mut domain = PowerDomain::new(&cluster.folder, &cluster.janitor);
            for name in &names {
                domain.add(&cluster.folder.join("cluster").join(name))?;
            }
            cluster.power = Some(domain);
        }
        for name in &names {
            let kind = name.split('-').next().unwrap_or(name);
            let config = cluster.folder.join("cluster").join(name).join("config.toml");
            cluster.configure(name, &config, options)?;
            let mut command = cluster.words_before(name)?;
            let binary = if options.faults { holdfast_with_faults()? } else { holdfast()? };
            command.push(binary.to_string_lossy().into_owned());
            command.extend([kind, "--config"].map(str::to_string));
            command.push(config.to_string_lossy().into_owned());
            if options.faults {
                cluster.fail(name, "")?;
                command.push("--fault-plan".to_string());
                command.push(cluster.fault_plan(name).to_string_lossy().into_owned());
            }
            cluster.servers.push(Process::new(name, command, &cluster.log(name), &cluster.janitor));
        }
        Ok(cluster)
    }

    fn init(&self, options: &Options) -> Result<()> {
        let mut command = Command::new(holdfast()?);
        command.arg("init").arg(self.folder.join("cluster"));
        for (key, value) in
            [("--metadata", options.metadata), ("--storage", options.storage), ("--replicas", options.replicas)]
        {
            command.arg(key).arg(value.to_string());
        }
        if let Some(groups) = options.groups {
            command.arg("--groups").arg(groups.to_string());
        }
        if let Some(span) = options.out_after {
            command.args(["--out-after", span]);
        }
        if let Some(network) = &self.network {
            for n in 1..=options.metadata {
                command.arg("--address").arg(network.address(&format!("metadata-{n}"))?);
            }
        }
        must(&mut command, START_LIMIT)?;
        Ok(())
    }

    /// Adjusts a server's configuration for the test.
    fn configure(&self, name: &str, config: &Path, options: &Options) -> Result<()> {
        let is_storage = name.starts_with("storage-");
        let (skip_sync, slices) = (options.skip_sync && is_storage, options.slices.filter(|_| is_storage));
        let more_disks = 2..=if is_storage { options.disks } else { 1 };
        let cache = options.metadata_cache.filter(|_| !is_storage);
        if !skip_sync && slices.is_none() && cache.is_none() && self.network.is_none() && more_disks.is_empty() {
            return Ok(());
        }
        let mut table: toml::Table = std::fs::read_to_string(config)?.parse().context("a server's configuration")?;
        if skip_sync {
            table.insert("test-skip-sync".to_string(), toml::Value::Boolean(true));
        }
        table.extend(slices.map(|count| ("slices".to_string(), toml::Value::Integer(count.into()))));
        table.extend(cache.map(|size| ("cache".to_string(), toml::Value::String(size.into()))));
        for number in more_disks {
            let disks =
                table.get_mut("disks").and_then(toml::Value::as_array_mut).context("a storage node has disks")?;
            let disk = toml::Table::from_iter([
                ("id".to_string(), toml::Value::Integer(number.into())),
                ("path".to_string(), toml::Value::String(format!("disk-{number}"))),
            ]);
            disks.push(disk.into());
        }
        if let Some(network) = &self.network {
            // `init` spreads each kind of server over the addresses in turn; here every server has a host of its own.
            let old = table.get("address").and_then(toml::Value::as_str).context("a server has an address")?;
            let port = old.rsplit_once(':').context("an address has a port")?.1;
            let new = format!("{}:{port}", network.address(name)?);
            table.insert("address".to_string(), toml::Value::String(new));
        }
        let file = std::fs::File::create(config)?;
        std::io::Write::write_all(&mut &file, toml::to_string(&table)?.as_bytes())?;
        file.sync_all()?;
        Ok(())
    }

    fn fault_plan(&self, name: &str) -> PathBuf {
        self.folder.join(format!("{name}-faults.toml"))
    }

    /// Sets a server's fault plan (`crates/faults`); an empty plan clears it. It takes effect shortly after this
    /// returns.
    ///
    /// # Errors
    /// When the plan cannot be written.
    pub fn fail(&self, name: &str, plan: &str) -> Result<()> {
        // Replace the file atomically: a partial plan is a different plan.
        let new = self.folder.join(format!("{name}-faults.new"));
        std::fs::write(&new, plan)?;
        Ok(std::fs::rename(new, self.fault_plan(name))?)
    }

    fn words_before(&self, host: &str) -> Result<Vec<String>> {
        self.network.as_ref().map_or(Ok(Vec::new()), |network| network.on(host))
    }

    fn log(&self, name: &str) -> PathBuf {
        self.folder.join(format!("{name}.log"))
    }

    /// The cluster file for mounts and `admin`.
    pub fn file(&self) -> PathBuf {
        self.folder.join("cluster/cluster.toml")
    }

    /// The cluster's folder, on a file system that no power cut affects.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The hosts, when each server has its own.
    pub fn network(&self) -> Option<&Network> {
        self.network.as_ref()
    }

    /// The cluster's janitor. Cleanup that is registered later runs first.
    pub fn janitor(&self) -> &Janitor {
        &self.janitor
    }

    /// Starts every stopped server, and waits until all are ready and the cluster is healthy.
    ///
    /// # Errors
    /// When one does not become ready, or the cluster not healthy.
    pub fn start_all(&mut self) -> Result<()> {
        let mut started = Vec::new();
        for server in &mut self.servers {
            if !server.is_running() {
                server.kill()?;
                server.start()?;
                started.push(server);
            }
        }
        for server in started {
            server.wait_ready(START_LIMIT)?;
        }
        self.wait_healthy(START_LIMIT)
    }

    /// All servers.
    pub fn servers(&mut self) -> &mut [Process] {
        &mut self.servers
    }

    /// A server by its name.
    ///
    /// # Errors
    /// When there is none of that name.
    pub fn server(&mut self, name: &str) -> Result<&mut Process> {
        self.servers.iter_mut().find(|server| server.name() == name).with_context(|| format!("no server {name}"))
    }

    /// Restarts a killed server and waits until it is ready.
    ///
    /// # Errors
    /// When it does not become ready.
    pub fn restart(&mut self, name: &str) -> Result<()> {
        let server = self.server(name)?;
        server.kill()?;
        server.start()?;
        server.wait_ready(START_LIMIT)?;
        Ok(())
    }

    /// Runs `holdfast admin` with these arguments and returns its output.
    ///
    /// # Errors
    /// When it fails, with its output.
    pub fn admin(&self, words: &[&str]) -> Result<String> {
        must(&mut self.admin_command(words)?, Duration::from_secs(90))
    }

    /// Runs `holdfast admin` with arguments that include `--json`. Returns the JSON and whether the command succeeded.
    ///
    /// # Errors
    /// When it times out or prints no JSON.
    pub fn admin_json(&self, words: &[&str], limit: Duration) -> Result<(Value, bool)> {
        let said = run(&mut self.admin_command(words)?, limit)?;
        let answer = serde_json::from_str(&said.stdout)
            .with_context(|| format!("admin {} said {}{}", words.join(" "), said.stdout, said.stderr))?;
        Ok((answer, said.success))
    }

    fn admin_command(&self, words: &[&str]) -> Result<Command> {
        let mut all = self.words_before("admin")?;
        all.push(holdfast()?.to_string_lossy().into_owned());
        let mut command = Command::new(&all[0]);
        command.args(&all[1..]).args(["admin", "--cluster"]).arg(self.file()).args(words);
        Ok(command)
    }

    /// Starts another server from the cluster's folder, waits until it is ready, and adds it to the servers.
    ///
    /// # Errors
    /// When it does not become ready.
    pub fn start_more(&mut self, name: &str, config: &str) -> Result<()> {
        let kind = name.split('-').next().unwrap_or(name);
        let config = self.folder.join("cluster").join(name).join(config);
        let binary = holdfast()?;
        let words = [binary.to_string_lossy(), kind.into(), "--config".into(), config.to_string_lossy()];
        let command = words.iter().map(ToString::to_string).collect();
        self.servers.retain(|server| server.name() != name);
        self.servers.push(Process::new(name, command, &self.log(name), &self.janitor));
        let server = self.server(name)?;
        server.start()?;
        server.wait_ready(START_LIMIT)?;
        Ok(())
    }

    /// Removes a killed server from the list.
    pub fn forget(&mut self, name: &str) {
        self.servers.retain(|server| server.name() != name);
    }

    /// The output of `holdfast admin status --json`.
    ///
    /// # Errors
    /// When the command does not answer within 10 s. An unhealthy cluster is not an error.
    pub fn status(&self) -> Result<Value> {
        Ok(self.admin_json(&["status", "--json"], Duration::from_secs(10))?.0)
    }

    /// Waits until the cluster reports that it is healthy.
    ///
    /// # Errors
    /// With the cluster's reasons, after `limit`.
    pub fn wait_healthy(&self, limit: Duration) -> Result<()> {
        crate::until("a healthy cluster", limit, || {
            let status = self.status()?;
            if status["healthy"] == Value::Bool(true) { Ok(()) } else { bail!("not healthy: {status}") }
        })
    }

    /// Waits until the codes of the findings that make the cluster unhealthy pass a test.
    ///
    /// # Errors
    /// With the findings, after `limit`.
    pub fn wait_findings(&self, limit: Duration, are_right: impl Fn(&[&str]) -> bool) -> Result<()> {
        crate::until("the findings", limit, || {
            let status = self.status()?;
            let findings = status["findings"].as_array().into_iter().flatten();
            let serious =
                findings.filter(|found| found["severity"] == "degraded" || found["severity"] == "unavailable");
            let codes: Vec<&str> = serious.filter_map(|found| found["code"].as_str()).collect();
            ensure!(are_right(&codes), "{}", status["findings"]);
            Ok(())
        })
    }

    /// Waits until the cluster is healthy and no group move is running or planned.
    ///
    /// # Errors
    /// With the cluster's status, after `limit`.
    pub fn wait_at_rest(&self, limit: Duration) -> Result<()> {
        let mut since: Option<Instant> = None;
        crate::until("a cluster at rest", limit, || {
            let status = self.status().inspect_err(|_| since = None)?;
            let rebuild = &status["rebuild"];
            let rests = ["lost", "draining", "moving", "under_way"].into_iter().all(|key| rebuild[key] == 0);
            if !rests || status["healthy"] != Value::Bool(true) {
                since = None;
                bail!("not at rest: {status}");
            }
            let rested = since.get_or_insert_with(Instant::now).elapsed();
            ensure!(rested >= REST, "at rest for {rested:?} only");
            Ok(())
        })
    }

    /// The number of groups placed on a storage node.
    ///
    /// # Errors
    /// When the leader does not answer or does not know the node.
    pub fn homes_of(&self, name: &str) -> Result<u64> {
        let status = self.status()?;
        let nodes = status["storage"].as_array().context("no list of storage nodes")?;
        let node = nodes.iter().find(|node| name == format!("storage-{}", node["id"]));
        node.and_then(|node| node["home_of"].as_u64()).with_context(|| format!("nothing of {name}: {status}"))
    }

    /// The name of the metadata server that leads the cluster shard, which decides views.
    ///
    /// # Errors
    /// When there is no leader for 30 s.
    pub fn leader(&self) -> Result<String> {
        self.leader_of(0)
    }

    /// The name of the metadata server that leads a shard: 0 holds the cluster's state, and 1 the volumes.
    ///
    /// # Errors
    /// When there is no leader for 30 s.
    pub fn leader_of(&self, shard: u64) -> Result<String> {
        crate::until("a leader", Duration::from_secs(30), || {
            let status = self.status()?;
            let servers = status["metadata"].as_array().context("no list of metadata servers")?;
            let leads = |server: &&Value| server["leads"].as_array().is_some_and(|led| led.contains(&shard.into()));
            let leader = servers.iter().find(leads).with_context(|| format!("no leader: {status}"))?;
            let pid = leader["pid"].as_i64();
            let ours = self.servers.iter().find(|server| pid.is_some() && server.pid().map(i64::from) == pid);
            Ok(ours.with_context(|| format!("the leader {leader} is none of our processes"))?.name().to_string())
        })
    }

    /// Mounts volume `main` as `mount-N`, in a folder of its own. Returns its number, from 0.
    ///
    /// # Errors
    /// When the mount does not become ready.
    pub fn mount(&mut self) -> Result<usize> {
        let number = self.prepare_mount()?;
        self.mounts[number].restart()?;
        Ok(number)
    }

    /// Like [`Cluster::mount`], on a given host and with mount options.
    ///
    /// # Errors
    /// When there is no such host, or the mount does not become ready.
    pub fn mount_on(&mut self, host: &str, options: &str) -> Result<usize> {
        let number = self.prepare_mount_of(&Wanted { host, options, ..Wanted::default() })?;
        self.mounts[number].restart()?;
        Ok(number)
    }

    /// [`Cluster::mount`] without starting it.
    ///
    /// # Errors
    /// When its folder cannot be made.
    pub fn prepare_mount(&mut self) -> Result<usize> {
        self.prepare_mount_of(&Wanted::default())
    }

    /// Like [`Cluster::prepare_mount`], for any volume on any host.
    ///
    /// # Errors
    /// When there is no such host, or its folder cannot be made.
    pub fn prepare_mount_of(&mut self, wanted: &Wanted<'_>) -> Result<usize> {
        let number = self.mounts.len();
        let name = format!("mount-{}", number + 1);
        let (at, log) = (self.folder.join(&name), self.log(&name));
        let before = self.words_before(wanted.host)?;
        let plan = wanted.faults.then(|| self.fault_plan(&name));
        if plan.is_some() {
            self.fail(&name, "")?;
        }
        let (file, plan) = (self.file(), plan.as_deref());
        let mut mount = Mount::prepare(before, &file, wanted.volume, &at, &log, &self.janitor, plan)?;
        if !wanted.options.is_empty() {
            mount.process().add_words(&["-o", wanted.options]);
        }
        self.mounts.push(mount);
        Ok(number)
    }

    /// A mount by its number.
    pub fn mounted(&mut self, number: usize) -> &mut Mount {
        &mut self.mounts[number]
    }

    /// Scrubs every group and waits for the result.
    ///
    /// # Errors
    /// With the command's output, when members differed or a damaged block could not be repaired.
    pub fn scrub(&self) -> Result<()> {
        let (answer, _) = self.admin_json(&["scrub", "--now", "--json"], SCRUB_LIMIT)?;
        let whole = answer["clean"] == true && answer["not_asked"] == serde_json::json!([]);
        if whole && answer["total"]["different"] == 0 { Ok(()) } else { bail!("{answer}") }
    }

    /// The last lines of every log.
    pub fn log_tails(&mut self) -> String {
        let servers = self.servers.iter().map(Process::log_tail);
        let mounts = self.mounts.iter_mut().map(|mount| mount.process().log_tail());
        servers.chain(mounts).collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return println!("{}", self.log_tails());
        }
        // A storage node survives a failed assertion, but its test must not pass.
        for server in &self.servers {
            let log = server.log();
            let halt = log.lines().find(|line| line.contains("a replica has halted"));
            assert_eq!(halt, None, "in the log of {}", server.name());
        }
    }
}

/// A free address on this host, for a server that will join. No two calls return the same one.
///
/// The port stays free until that server starts: `init` chooses ports from 10,000 on, and the kernel gives still higher
/// ones to outgoing connections.
///
/// # Errors
/// When there is no port left.
pub fn free_address() -> Result<String> {
    static UNUSED_PORTS: Mutex<Range<u16>> = Mutex::new(8000..9000);
    let is_free = |port: &u16| {
        let address = (Ipv4Addr::UNSPECIFIED, *port);
        TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
    };
    let port = UNUSED_PORTS.lock().find(is_free).context("no port between 8000 and 9000 is left")?;
    Ok(format!("127.0.0.1:{port}"))
}

/// Where clusters keep their data: `$HOLDFAST_TEST_DATA`, which `xtask/isolate` points to a file system in memory, or
/// the temporary folder.
pub fn data_folder() -> PathBuf {
    std::env::var_os("HOLDFAST_TEST_DATA").map_or_else(std::env::temp_dir, PathBuf::from)
}

/// A temporary folder in `under` or [`data_folder`] that other users may traverse.
///
/// # Errors
/// When it cannot be made.
pub fn temporary_folder(name: &str, under: Option<&Path>, janitor: &Janitor) -> Result<PathBuf> {
    use std::os::unix::fs::PermissionsExt;
    let under = under.map_or_else(data_folder, Path::to_path_buf);
    let folder = tempfile::Builder::new().prefix(&format!("holdfast-test-{name}-")).tempdir_in(under)?.keep();
    janitor.promise(&format!("rm -rf --one-file-system {}", quote(&folder)))?;
    std::fs::set_permissions(&folder, std::fs::Permissions::from_mode(0o755))?;
    Ok(folder)
}
