//! The command line, exactly as the README and scripts rely on it.

use clap::{Args, Parser, Subcommand};
use holdfast_config::{Size, Span};
use holdfast_volume::Outlive;
use holdfast_wire::open::{OpenPolicy, OpenRule};
use std::path::PathBuf;
use std::str::FromStr;

/// A fault-tolerant distributed POSIX file system for containers.
#[derive(Debug, Parser)]
#[command(name = "holdfast", version = crate::version::TEXT.as_str(), about, propagate_version = true)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
    /// Fail as FILE says, which is read again when it changes. For tests.
    #[cfg(feature = "faults")]
    #[arg(long, value_name = "FILE", global = true)]
    pub fault_plan: Option<PathBuf>,
}

/// One subcommand per role.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a replicated cluster in this one process and mount its volume `main`: for a laptop, a demo or a test.
    Up(Up),
    /// Write the configuration and certificates of a new cluster into a directory.
    Init(Init),
    /// Print what the pods of a cluster need to know, as Secrets of Kubernetes: for `kubectl apply -f -`.
    Secrets(Secrets),
    /// Run a metadata server in the foreground.
    Metadata(Server),
    /// Run a storage node in the foreground.
    Storage(Server),
    /// Mount a volume.
    Mount(Mount),
    /// Serve volumes to this host's Docker engine, in the foreground.
    DockerPlugin(DockerPlugin),
    /// Serve volumes to Kubernetes or another orchestrator over the Container Storage Interface.
    Csi(Csi),
    /// Look at and change a running cluster.
    Admin(Admin),
    /// Print the completion script for a shell.
    ///
    /// For example, in bash: source <(holdfast completions bash)
    Completions {
        /// The shell that will load the script.
        shell: clap_complete::Shell,
    },
    /// Write the man pages into DIRECTORY/man1 and DIRECTORY/man8, for packaging.
    #[command(hide = true)]
    Manual {
        /// Created if it is missing.
        directory: PathBuf,
    },
    /// Wait until everything written to this host's mounts is durable, also where sync(1) does not wait.
    Sync {
        /// A file or directory of each mount to sync. Default: all mounts.
        paths: Vec<PathBuf>,
    },
    /// Have the kernel hand a mount what it keeps of written bytes: for the mount's own use.
    #[command(name = holdfast_fuse_client::SYNCFS_SUBCOMMAND, hide = true)]
    Syncfs {
        /// Where it is mounted.
        directory: PathBuf,
    },
}

/// Sizes of a cluster.
#[derive(Clone, Debug, Args)]
pub struct Sizes {
    /// Metadata servers (an odd number: 1, 3 or 5).
    #[arg(long, default_value_t = 3, value_name = "N")]
    pub metadata: u32,
    /// Storage nodes.
    #[arg(long, default_value_t = 3, value_name = "N")]
    pub storage: u32,
    /// Copies of each chunk.
    #[arg(long, default_value_t = 3, value_name = "N")]
    pub replicas: u32,
}

/// `holdfast up`
#[derive(Debug, Args)]
pub struct Up {
    /// Where everything is kept; started again on it, everything is there.
    #[arg(long, default_value = "./holdfast-data", value_name = "DIR")]
    pub data: PathBuf,
    /// Where to mount; DATA/mnt if not given.
    #[arg(long, value_name = "DIR")]
    pub mount: Option<PathBuf>,
    /// Sizes, used when DIR is new.
    #[command(flatten)]
    pub sizes: Sizes,
}

/// `holdfast init`
#[derive(Debug, Args)]
pub struct Init {
    /// New or empty directory to write to.
    pub directory: PathBuf,
    /// Sizes.
    #[command(flatten)]
    pub sizes: Sizes,
    /// Groups of the pool: a power of two, about 100 for each disk.
    #[arg(long, default_value_t = 256, value_name = "N")]
    pub groups: u32,
    /// A storage disk that is away for longer is given up, and what it held is copied to others.
    #[arg(long, default_value = "10 min", value_name = "TIME")]
    pub out_after: Span,
    /// Host of the servers; repeated: the servers of each kind are spread over the hosts in turn.
    #[arg(long = "address", value_name = "HOST")]
    pub addresses: Vec<String>,
    /// The servers are pods in this namespace of Kubernetes, as deploy/kubernetes has them; `holdfast secrets` gives them what this writes.
    #[arg(long, value_name = "NAMESPACE", conflicts_with = "addresses")]
    pub kubernetes: Option<String>,
    /// What the pods' names begin with.
    #[arg(long, default_value = "holdfast", value_name = "NAME", requires = "kubernetes")]
    pub release: String,
}

/// `holdfast secrets`
#[derive(Debug, Args)]
pub struct Secrets {
    /// Directory that `holdfast init --kubernetes` wrote.
    pub directory: PathBuf,
}

/// `holdfast metadata`, `holdfast storage`
#[derive(Debug, Args)]
pub struct Server {
    /// Its config.toml, as `holdfast init` writes it.
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
}

/// `holdfast mount`
#[derive(Debug, Args)]
pub struct Mount {
    /// The cluster's cluster.toml.
    #[arg(long, env = "HOLDFAST_CLUSTER", value_name = "FILE")]
    pub cluster: PathBuf,
    /// Name of the volume.
    pub volume: String,
    /// Directory to mount on.
    pub directory: PathBuf,
    /// Mount options, separated by commas.
    #[arg(short = 'o', value_name = "OPTIONS")]
    #[arg(long_help = format!("Mount options, separated by commas:\n{}", holdfast_fuse_client::options::KNOWN.join("\n")))]
    pub options: Vec<String>,
    /// Have the volume alone: refused while it is mounted elsewhere, and others are refused meanwhile. The same as `-o exclusive`.
    #[arg(long)]
    pub exclusive: bool,
    /// Return when the mount is usable, and go on in the background.
    #[arg(long)]
    pub background: bool,
    /// Serve the mount for the process that has started this one.
    #[arg(long, hide = true)]
    pub worker: bool,
    /// For plugins: go on in the cgroup of the host's mounts.
    #[arg(long, hide = true, requires = "background")]
    pub leave_cgroup: bool,
    /// For plugins, in a namespace of mounts made for it: go on in a root of its own, with the program that is in DIR.
    #[arg(long, hide = true, requires = "leave_cgroup", value_name = "DIR")]
    pub leave_root: Option<PathBuf>,
}

/// What a plugin's mounts outlive.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum MountsOutlive {
    /// Its process.
    Process,
    /// Its cgroup as well: for a unit of systemd.
    Cgroup,
    /// All of its container, which must share the host's processes; --state-dir must be the host's.
    Container,
}

impl From<MountsOutlive> for Outlive {
    fn from(said: MountsOutlive) -> Self {
        match said {
            MountsOutlive::Process => Self::Process,
            MountsOutlive::Cgroup => Self::Cgroup,
            MountsOutlive::Container => Self::Container,
        }
    }
}

/// A mount may have to wait for a lease to expire, and the Docker engine gives up after two minutes.
fn mount_wait(text: &str) -> Result<std::time::Duration, String> {
    let holdfast_config::Span(wait) = text.parse().map_err(|error: holdfast_config::UnitError| error.to_string())?;
    if (15..=115).contains(&wait.as_secs()) { Ok(wait) } else { Err("it must be between 15s and 115s".into()) }
}

/// `holdfast docker-plugin`
#[derive(Debug, Args)]
pub struct DockerPlugin {
    /// The cluster's cluster.toml.
    #[arg(long, env = "HOLDFAST_CLUSTER", value_name = "FILE")]
    pub cluster: PathBuf,
    /// The socket that the engine connects to. Its name without `.sock` is the driver's name.
    #[arg(long, default_value = "/run/docker/plugins/holdfast.sock", value_name = "FILE")]
    pub socket: PathBuf,
    /// The directory that records which containers use which volumes.
    #[arg(long, default_value = "/var/lib/holdfast/docker", value_name = "DIR")]
    pub state_dir: PathBuf,
    /// Mount volumes below this directory; by default `mounts` in the state directory.
    #[arg(long, value_name = "DIR")]
    pub mount_dir: Option<PathBuf>,
    /// How long a container's start waits for an unavailable cluster, from 15s to 115s. After that the start fails, and a container with a
    /// restart policy is started when the cluster is back.
    #[arg(long, default_value = "110s", value_parser = mount_wait, value_name = "DURATION")]
    pub mount_wait: std::time::Duration,
    /// Which part of the plugin may end without ending its mounts.
    #[arg(long, value_enum, default_value_t = MountsOutlive::Process, value_name = "WHAT")]
    pub mounts_outlive: MountsOutlive,
    /// This host's unique id in the cluster; by default its host name and a digest.
    #[arg(long, env = "HOLDFAST_NODE_ID", value_name = "NAME")]
    pub node_id: Option<String>,
    /// Where to serve /healthz, /readyz and /metrics over plain HTTP, or `off`.
    #[arg(long, default_value = holdfast_docker_plugin::config::TELEMETRY_DEFAULT, value_name = "HOST:PORT")]
    pub telemetry: String,
}

/// `holdfast csi`
#[derive(Debug, Args)]
pub struct Csi {
    /// The cluster's cluster.toml.
    #[arg(long, env = "HOLDFAST_CLUSTER", value_name = "FILE")]
    pub cluster: PathBuf,
    /// The services to offer: `controller` creates and attaches volumes, `node` mounts them on this host.
    #[arg(long, value_enum, default_value_t = CsiRole::All, value_name = "ROLE")]
    pub role: CsiRole,
    /// The socket to serve on, as unix:///PATH.
    #[arg(long, env = "CSI_ENDPOINT", value_name = "URL")]
    pub endpoint: String,
    /// The orchestrator's name for this node; by default the host name.
    #[arg(long, env = "NODE_ID", value_name = "ID")]
    pub node_id: Option<String>,
    /// The directory that records this node's inline volumes. It must survive a reboot.
    #[arg(long, default_value = holdfast_csi_driver::STATE_DIR, value_name = "DIR")]
    pub state_dir: PathBuf,
    /// Which part of the plugin may end without ending its mounts.
    #[arg(long, value_enum, default_value_t = MountsOutlive::Process, value_name = "WHAT")]
    pub mounts_outlive: MountsOutlive,
    /// The driver's name, which storage classes give as `provisioner`.
    #[arg(long, default_value = holdfast_csi_driver::DRIVER_NAME, value_name = "NAME")]
    pub driver_name: String,
    /// Where to listen for /healthz, /readyz and /metrics; `off`: nowhere.
    #[arg(long, default_value = "127.0.0.1:0", value_name = "HOST:PORT")]
    pub telemetry: String,
}

/// Services of `holdfast csi`.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum CsiRole {
    /// Creates and attaches volumes; a cluster has one or more.
    Controller,
    /// Mounts volumes; each node has one.
    Node,
    /// Both.
    All,
}

/// `holdfast admin`
#[derive(Debug, Args)]
pub struct Admin {
    /// The cluster's cluster.toml.
    #[arg(long, env = "HOLDFAST_CLUSTER", value_name = "FILE", global = true)]
    pub cluster: Option<PathBuf>,
    /// What to do.
    #[command(subcommand)]
    pub command: AdminCommand,
}

/// What administrators do.
#[derive(Debug, Subcommand)]
pub enum AdminCommand {
    /// The cluster on one screen; exit status 0 if healthy, 1 if not, 2 if it cannot be asked.
    Status {
        /// As JSON.
        #[arg(long)]
        json: bool,
    },
    /// Check names, links, totals, chunks and replicas while the cluster serves; exit status 0 if clean, 1 with findings, 2 if it cannot
    /// be checked.
    Fsck {
        /// As JSON.
        #[arg(long)]
        json: bool,
        /// Do not read the data: lengths and digests are compared, blocks not verified.
        #[arg(long)]
        quick: bool,
    },
    /// When each group was last read whole and what was found; exit status 0 if all is well, 1 if something found is not repaired, 2 if
    /// somebody cannot be asked.
    Scrub {
        /// As JSON.
        #[arg(long)]
        json: bool,
        /// Have everything scrubbed now, and wait for the end.
        #[arg(long)]
        now: bool,
    },
    /// Mounts of volumes: who has what mounted where, since when it is silent, and what becomes of it.
    Sessions {
        /// As JSON.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        which: Which,
    },
    /// Who has a file or directory open, in memory or locked, and who waits to open or lock it.
    Leases {
        /// Below a directory on which a volume is mounted here; or, from anywhere, VOLUME:PATH.
        path: PathBuf,
        /// As JSON.
        #[arg(long)]
        json: bool,
    },
    /// Advisory locks, of flock(2) and fcntl(2): whose they are, and who waits for them.
    Locks {
        /// Of this volume only.
        #[arg(long, value_name = "NAME")]
        volume: Option<String>,
        /// As JSON.
        #[arg(long)]
        json: bool,
    },
    /// End sessions at once, whatever they are doing: when this returns, no storage node takes a byte from them any more, and what they held
    /// is free for others. Exit status 0 if it is so, 1 if there was nobody to fence, 2 if it may not be so.
    Fence {
        /// Sessions by their ids, as `admin sessions` shows them.
        ids: Vec<u64>,
        #[command(flatten)]
        which: Which,
    },
    /// Volumes.
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Metadata servers.
    #[command(subcommand)]
    Metadata(MetadataCommand),
    /// Storage nodes.
    #[command(subcommand)]
    Storage(StorageCommand),
    /// Builds and the feature level.
    #[command(subcommand)]
    Upgrade(crate::upgrade::UpgradeCommand),
}

/// Which sessions: those to which all that is given applies.
#[derive(Clone, Debug, Default, Args)]
pub struct Which {
    /// Of this volume.
    #[arg(long, value_name = "NAME")]
    pub volume: Option<String>,
    /// Of mounts on this host, by the name that it calls itself.
    #[arg(long, value_name = "NAME")]
    pub host: Option<String>,
    /// Of this instance, as `-o instance=NAME` named it.
    #[arg(long, value_name = "NAME")]
    pub instance: Option<String>,
}

/// What is done with storage nodes. All of it goes on in the cluster, whoever asked for it may leave; the data stays whole and in use.
#[derive(Debug, Subcommand)]
pub enum StorageCommand {
    /// The storage nodes: what each holds, what is still to leave it, and how long all that moves takes.
    List,
    /// Take in a new storage node: writes its directory beside cluster.toml and says how to start it. It gets its share of the groups.
    Add {
        /// Its id: a number that no storage node of this cluster ever had.
        id: u64,
        /// HOST:PORT that it will listen on (TCP).
        address: String,
    },
    /// Move everything off a node, which stays in the cluster: it may be stopped then, without a copy missing.
    Drain {
        /// Its id.
        id: u64,
        /// Use it again.
        #[arg(long)]
        undo: bool,
        /// Return when nothing is left on it.
        #[arg(long)]
        wait: bool,
    },
    /// Move everything off a node and take it out, for good. One that is dead is given up at once.
    Remove {
        /// Its id.
        id: u64,
        /// Return when it is out.
        #[arg(long)]
        wait: bool,
    },
    /// Put a new node in the place of one that is lost, or is to go: as `add` and then, when the new one has come, `remove`.
    Replace {
        /// Id of the node that goes.
        old: u64,
        /// Id of the new one: a number that no storage node of this cluster ever had.
        new: u64,
        /// HOST:PORT that the new one will listen on (TCP).
        address: String,
    },
    /// Restart groups that wait for members which will not come back. `admin status` says when this is needed.
    ///
    /// After all members of a group have crashed, it waits for two of them, so that a disk restored from an older copy cannot win.
    /// This command trusts the one that is back. Members that return later are overwritten from it.
    Recover {
        /// Also restart groups that have only an older copy or an empty disk left. Writes that the copy lacks are lost for good.
        #[arg(long)]
        accept_data_loss: bool,
    },
}

/// What is done with metadata servers: one at a time, without a pause for anybody.
#[derive(Debug, Subcommand)]
pub enum MetadataCommand {
    /// Take in a new server: writes its directory beside cluster.toml and says how to start it. It votes when it is caught up.
    Add {
        /// Its id: a number that no server of this cluster ever had.
        id: u64,
        /// HOST:PORT that it will listen on (UDP).
        address: String,
    },
    /// Take out a server, for good.
    Remove {
        /// Its id.
        id: u64,
    },
    /// Put a new server in the place of one that is lost, damaged, or is to go. The old one counts until the new one is caught up.
    Replace {
        /// Id of the server that goes.
        old: u64,
        /// Id of the new one: a number that no server of this cluster ever had.
        new: u64,
        /// HOST:PORT that the new one will listen on (UDP). That of the old one, if it does not run any more.
        address: String,
    },
    /// Go on without servers that are lost, when `admin status` says that the others wait for them. If a directory of the others was
    /// rolled back, changes that only the lost servers hold are lost too.
    Proceed {
        /// This metadata server is lost: do not wait for it. Repeated for several.
        #[arg(long, value_name = "ID", required = true)]
        without: Vec<u64>,
    },
    /// Write all that the metadata servers hold to a file, as it is at one moment, while clients work. Data is not in it: that is on the
    /// storage nodes.
    Backup {
        /// New file; `-` for standard output.
        file: PathBuf,
        /// Take what this server has, without a leader's word that it is the newest: when a majority of the servers is lost. What was
        /// acknowledged last may be missing.
        #[arg(long, value_name = "ID")]
        unconfirmed: Option<u64>,
    },
    /// Begin anew from a backup, when the metadata servers are lost: writes the directory of one server, which goes on alone until others
    /// are added. The storage nodes' data goes on with it, and they are asked what they know.
    Restore {
        /// The file.
        file: PathBuf,
        /// config.toml of the server that is to begin. Its data directory must be empty.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// This storage node is lost: do not ask it. Repeated for several.
        #[arg(long, value_name = "ID")]
        without_storage: Vec<u64>,
        /// Where nobody knows which copies of a group are whole, take the one that was written last; and take the server of --config even if
        /// no storage node has heard of it.
        #[arg(long)]
        accept_unknown: bool,
    },
    /// Read a backup from its start to its end, verify it, and say what it is of.
    Verify {
        /// The file.
        file: PathBuf,
    },
}

/// What a volume may hold at the most.
#[derive(Clone, Copy, Debug, Args)]
pub struct LimitArguments {
    /// Bytes, such as `20 GiB`; `none`: as the pool allows.
    #[arg(long, value_name = "SIZE", value_parser = limit::<Size>)]
    pub bytes: Option<Limit<Size>>,
    /// Inodes (files, directories, links); `none`: any number.
    #[arg(long, value_name = "N", value_parser = limit::<u64>)]
    pub inodes: Option<Limit<u64>>,
}

/// A number, or `none`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit<T>(pub Option<T>);

fn limit<T: FromStr>(text: &str) -> Result<Limit<T>, T::Err> {
    if text == "none" { Ok(Limit(None)) } else { text.parse().map(|limit| Limit(Some(limit))) }
}

/// How a volume's files are opened; what is not given stays as it is.
#[derive(Clone, Copy, Debug, Args)]
pub struct OpenArguments {
    /// Who may have a file open at the same time: `shared` (anybody), `single-writer` (one host for writing, any for reading), `exclusive`
    /// (one host). Programs of one mount share in any case.
    #[arg(long = "open", value_name = "RULE")]
    pub rule: Option<OpenRule>,
    /// Seconds that an open(2) waits for a host that lives, before it fails with EBUSY (0 to 3600).
    #[arg(long = "open-wait", value_name = "SECONDS", value_parser = clap::value_parser!(u16).range(0..=3600))]
    pub wait: Option<u16>,
}

impl OpenArguments {
    /// What is given replaces what was.
    pub fn after(self, before: OpenPolicy) -> OpenPolicy {
        OpenPolicy { rule: self.rule.unwrap_or(before.rule), wait: self.wait.unwrap_or(before.wait) }
    }
}

/// What is done with volumes.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume.
    Create {
        /// Its name.
        name: String,
        #[command(flatten)]
        limits: LimitArguments,
        #[command(flatten)]
        open: OpenArguments,
    },
    /// Change who may have a file open at the same time as others, where files and directories do not say so themselves (by their
    /// attributes holdfast.open and holdfast.open_wait). Counts for whoever opens a file from then on; takes effect within a second.
    Open {
        /// Name of the volume.
        name: String,
        #[command(flatten)]
        open: OpenArguments,
    },
    /// Change what a volume may hold at the most; what it holds already stays. Takes effect within a second.
    Limit {
        /// Its name.
        name: String,
        #[command(flatten)]
        limits: LimitArguments,
    },
    /// List volumes, one a line.
    List {
        /// Show their limits, too: name, bytes, inodes; `none` for no limit.
        #[arg(long)]
        long: bool,
    },
    /// Delete a volume and everything in it.
    Delete {
        /// Its name.
        name: String,
    },
    /// Delete the inline volumes that a node of Kubernetes has left which is gone for good, and everything in them. One of which a mount is heard
    /// from stays; exit status 1 if any does.
    Prune {
        /// The node, as the CSI driver's `--node-id` called it.
        #[arg(long, value_name = "ID")]
        node: String,
    },
}
