//! Configuration of a storage node: typed, checked, unknown keys refused.
//!
//! Relative paths are relative to the directory of the file, so that the directory can be copied to its host as it is.

use crate::chunk_store::DiskIdentity;
use holdfast_config::{Checked, Nonsense, Size, Span, nonsense, port};
use holdfast_storage_core::Slices;
use holdfast_telemetry::http::OFF;
use holdfast_types::pool::parse_pool;
use holdfast_types::{ClusterId, DiskId, NodeId};
use holdfast_wire::map::{ENCRYPTED_LABEL, KERNEL_LABEL};
use holdfast_wire::pools::{POOL_LABEL, pool_label};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use holdfast_config::ConfigError;
pub use holdfast_datadir::Encryption;
pub use holdfast_journal::IoChoice;

/// The least `capacity` of a disk. Its journal, ballast and reserve leave most of that for data.
pub const CAPACITY_MIN: Size = Size(256 << 20);

/// `config.toml` of a storage node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Config {
    /// The cluster id: 32 hexadecimal digits.
    pub cluster: String,
    /// This node's id: unique in the cluster, and above 0.
    pub id: u64,
    /// The `HOST:PORT` (TCP) at which other processes reach this node. A host name is resolved at each connection.
    pub address: String,
    /// The `HOST:PORT` to bind if it differs from `address`, for example inside a container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen_address: Option<String>,
    /// The certificate of the cluster's authority (PEM).
    pub authority: PathBuf,
    /// This process's certificate (PEM).
    pub certificate: PathBuf,
    /// The private key of `certificate` (PEM).
    pub key: PathBuf,
    /// The caches of each disk's index. Default "32 MiB", at least "1 MiB".
    #[serde(default = "default_cache")]
    pub cache: Size,
    /// The number of slices into which the node divides its groups. Slices handle requests in parallel and share the
    /// limits of the node, such as the scrub rate. The number may change at any restart. From 1 to 16. Default: one per
    /// two processors, at least 1 and at most 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slices: Option<u32>,
    /// The `HOST:PORT` of `/healthz`, `/readyz` and `/metrics` (plain HTTP), or "off". Default "127.0.0.1:0", a free
    /// port that the `ready` line reports. `holdfast init` writes a fixed port.
    #[serde(default = "default_telemetry_address")]
    pub telemetry_address: String,
    /// Requests that take at least this long are logged, with the time of each stage. Default "1 s".
    #[serde(default = "default_slow_operation")]
    pub slow_operation: Span,
    /// Leaves the views on a planned stop, so that the other nodes continue immediately. Set it to false if all nodes
    /// stop together, as in `holdfast up`, to avoid a resync at the next start. Default true.
    #[serde(default = "default_leave_on_stop")]
    pub leave_on_stop: bool,
    /// Acknowledges writes without syncing them, so a power cut loses data. Only for the control run of the power-loss
    /// test.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub test_skip_sync: bool,
    /// How this process was started. The program sets it.
    #[serde(skip)]
    pub launched: Option<holdfast_wire::launch::Launched>,
    /// Failure domains, widest first, for example `[["zone", "a"], ["rack", "r1"]]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<(String, String)>,
    /// Settings of the periodic check for damaged data.
    #[serde(default)]
    pub scrub: ScrubConfig,
    /// Limits on copying data to replicas that are new or were away.
    #[serde(default)]
    pub rebuild: RebuildConfig,
    /// Encryption at rest. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// This node's disks, at least one.
    pub disks: Vec<DiskConfig>,
    /// The metadata servers, at least one.
    pub metadata: Vec<MetadataServer>,
}

/// A scrub verifies every checksum, compares the replicas of every chunk, and repairs damage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct ScrubConfig {
    /// The interval between scrubs of each group whose primary is this node. Default "168 h", at least "1 min".
    #[serde(default = "default_scrub_every")]
    pub every: Span,
    /// The maximum bytes per second read from each disk for scrubs, including those that other nodes lead. Default "16
    /// MiB", at least "1 MiB".
    #[serde(default = "default_scrub_rate")]
    pub rate: Size,
}

impl Default for ScrubConfig {
    fn default() -> Self {
        Self { every: default_scrub_every(), rate: default_scrub_rate() }
    }
}

/// Copies to new or returning replicas run as fast as the receiver allows, and yield to clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct RebuildConfig {
    /// The maximum bytes per second that this node copies to others. Default "1 GiB", at least "1 MiB".
    #[serde(default = "default_rebuild_rate")]
    pub rate: Size,
    /// The percentage of `rate`, and of the time, that copies get while clients keep this node busy. Copies that
    /// clients wait for are not throttled. Default 40, from 1 to 100.
    #[serde(default = "default_rebuild_share")]
    pub share: u32,
}

impl Default for RebuildConfig {
    fn default() -> Self {
        Self { rate: default_rebuild_rate(), share: default_rebuild_share() }
    }
}

/// A disk: a directory on a file system of its own, or one that is shared on purpose.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct DiskConfig {
    /// The disk's id: unique within the node, and tied to the directory.
    pub id: u32,
    /// The disk's data directory.
    pub path: PathBuf,
    /// The I/O backend. "threads" uses plain system calls. "auto" uses io_uring unless the kernel or a container
    /// forbids it. Default "auto".
    #[serde(default, skip_serializing_if = "IoChoice::is_auto")]
    pub io: IoChoice,
    /// The disk's pool, such as "nvme" or "hdd": 1 to 32 lowercase letters, digits and '-'. A disk that holds groups of
    /// another pool is drained first. By default the disk is in the default pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The most space that the disk's directory takes, at least "256 MiB". A disk that already holds more keeps its
    /// data, and counts as full. Default: the whole file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity: Option<Size>,
    /// The space that the node leaves free for other programs: a size, or up to "90 %" of the file system. It does not
    /// apply if the file system is at most a tenth larger than `capacity`, and so is the disk's own. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserve: Option<Reserve>,
    /// The disk shares its file system, and is older than the limits that a new one would get. The program sets it.
    #[serde(skip)]
    pub lacks_limits: bool,
}

/// The space that a disk leaves free on its file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reserve {
    /// A share of the file system's size.
    Percent(u8),
    /// A fixed amount.
    Bytes(Size),
}

impl Reserve {
    /// Its bytes on a file system of `total` bytes.
    pub fn bytes_of(self, total: u64) -> u64 {
        match self {
            Self::Percent(percent) => total / 100 * u64::from(percent),
            Self::Bytes(size) => size.0,
        }
    }
}

impl std::str::FromStr for Reserve {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let reserve = match text.trim().strip_suffix('%') {
            Some(number) => number.trim().parse().ok().filter(|percent| *percent <= 90).map(Self::Percent),
            None => text.parse().ok().map(Self::Bytes),
        };
        reserve.ok_or_else(|| format!("{text:?} is neither a size such as \"10 GiB\", nor from \"0 %\" to \"90 %\""))
    }
}

impl std::fmt::Display for Reserve {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Percent(percent) => write!(f, "{percent} %"),
            Self::Bytes(size) => size.fmt(f),
        }
    }
}

impl Serialize for Reserve {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Reserve {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = match toml::Value::deserialize(deserializer)? {
            toml::Value::String(text) => text,
            other => other.to_string(),
        };
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// A metadata server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct MetadataServer {
    /// Its id.
    pub id: u64,
    /// `HOST:PORT` (UDP).
    pub address: String,
}

fn default_leave_on_stop() -> bool {
    true
}

fn default_cache() -> Size {
    Size(32 << 20)
}

fn default_telemetry_address() -> String {
    holdfast_telemetry::http::ADDRESS_DEFAULT.into()
}

fn default_scrub_every() -> Span {
    Span(Duration::from_hours(7 * 24))
}

fn default_scrub_rate() -> Size {
    Size(16 << 20)
}

/// Faster than most disks and links, so copies are effectively unlimited by default.
fn default_rebuild_rate() -> Size {
    Size(1 << 30)
}

/// Chosen by eye: clients get the larger share, and a rebuild takes only a few times as long as on an idle node.
fn default_rebuild_share() -> u32 {
    40
}

fn default_slow_operation() -> Span {
    Span(Duration::from_secs(1))
}

impl Config {
    /// Reads and checks a file; relative paths become absolute.
    ///
    /// # Errors
    /// [`ConfigError`], naming file, line, key and reason.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let mut config: Self = holdfast_config::read(path)?;
        let base = path.parent().unwrap_or(Path::new(".")).to_path_buf();
        for entry in [&mut config.authority, &mut config.certificate, &mut config.key] {
            *entry = base.join(&*entry);
        }
        for disk in &mut config.disks {
            disk.path = base.join(&disk.path);
        }
        config.encryption.iter_mut().for_each(|encryption| encryption.resolve(path));
        Ok(config)
    }

    /// The cluster's id.
    pub fn cluster_id(&self) -> ClusterId {
        ClusterId(u128::from_str_radix(&self.cluster, 16).expect("checked by validate"))
    }

    /// Where it listens.
    pub fn listens_on(&self) -> &str {
        self.listen_address.as_deref().unwrap_or(&self.address)
    }

    /// This node's id.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.id)
    }

    /// What the store of one of its disks must say of itself.
    pub fn owner_of(&self, disk: &DiskConfig) -> DiskIdentity {
        DiskIdentity { cluster: self.cluster_id(), node: self.node_id(), disk: disk.disk_id() }
    }

    /// The node's slices: as configured, or the default for this host.
    pub(crate) fn slices(&self) -> Slices {
        let default = || Slices::for_processors(std::thread::available_parallelism().map_or(1, usize::from));
        self.slices.map_or_else(default, |count| Slices::new(count).expect("checked by validate"))
    }

    /// The labels in its heartbeats: the configured ones, the one by which mounts on its host recognize it, whether it
    /// asks for encryption, and the pools of its disks.
    pub(crate) fn announced_labels(&self) -> Vec<(String, String)> {
        let kernel = holdfast_rpc::kernel_label().map(|value| (KERNEL_LABEL.to_owned(), value));
        let pools = self.disks.iter().filter_map(|disk| Some(pool_label(disk.disk_id(), disk.pool.as_ref()?)));
        let encrypted = self.encryption.as_ref().map(|_| (ENCRYPTED_LABEL.to_owned(), "yes".to_owned()));
        self.labels.iter().cloned().chain(kernel).chain(encrypted).chain(pools).collect()
    }
}

impl Checked for Config {
    fn validate(&self) -> Result<(), Nonsense> {
        self.encryption.as_ref().map_or(Ok(()), Encryption::validate)?;
        if self.cluster.len() != 32 || !self.cluster.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return nonsense("cluster", format!("{:?} is not 32 hexadecimal digits", self.cluster));
        }
        if self.id == 0 {
            return nonsense("id", "0 is reserved; ids begin at 1");
        }
        if port(&self.address).is_none() {
            return nonsense("address", format!("{:?} is not HOST:PORT", self.address));
        }
        if self.address.starts_with("0.0.0.0:") || self.address.starts_with("[::]:") {
            return nonsense(
                "address",
                "other hosts cannot connect to a wildcard address; use this host's own address",
            );
        }
        if let Some(listens) = self.listen_address.as_ref().filter(|listens| port(listens) != port(&self.address)) {
            let reason = format!("{listens:?} is not HOST:PORT with the port of `address`");
            return nonsense("listen-address", reason);
        }
        if self.telemetry_address != OFF && port(&self.telemetry_address).is_none() {
            let given = &self.telemetry_address;
            return nonsense("telemetry-address", format!("{given:?} is neither HOST:PORT nor \"off\""));
        }
        if self.cache < Size(1 << 20) {
            return nonsense("cache", format!("{} is less than 1 MiB; write for instance \"64 MiB\"", self.cache));
        }
        if let Some(count) = self.slices.filter(|count| Slices::new(*count).is_none()) {
            return nonsense("slices", format!("{count} is not from 1 to {}", Slices::MAX));
        }
        if self.scrub.every < Span(Duration::from_mins(1)) {
            return nonsense("every", format!("{} is less than a minute", self.scrub.every));
        }
        if self.scrub.rate < Size(1 << 20) {
            return nonsense("rate", format!("{} is less than 1 MiB", self.scrub.rate));
        }
        if self.rebuild.rate < Size(1 << 20) {
            // The error names the table, because `[scrub]` also has a key `rate`.
            return nonsense("rebuild", format!("a rate of {} is less than 1 MiB", self.rebuild.rate));
        }
        if !(1..=100).contains(&self.rebuild.share) {
            return nonsense("share", format!("{} is not from 1 to 100 percent", self.rebuild.share));
        }
        if self.disks.is_empty() {
            return nonsense("disks", "a storage node needs at least one disk");
        }
        for (at, disk) in self.disks.iter().enumerate() {
            if self.disks[..at].iter().any(|other| other.id == disk.id || other.path == disk.path) {
                return nonsense("disks", format!("disk {} ({}) is listed twice", disk.id, disk.path.display()));
            }
            if let Some(Err(reason)) = disk.pool.as_deref().map(parse_pool) {
                return nonsense("pool", format!("disk {}: {reason}", disk.id));
            }
            if let Some(capacity) = disk.capacity.filter(|capacity| *capacity < CAPACITY_MIN) {
                return nonsense("capacity", format!("disk {}: {capacity} is less than {CAPACITY_MIN}", disk.id));
            }
        }
        if let Some((name, _)) = self.labels.iter().find(|(name, _)| name.starts_with(POOL_LABEL)) {
            return nonsense("labels", format!("{name:?} is reserved; set `pool` in the disk's table instead"));
        }
        if self.metadata.is_empty() || self.metadata.iter().any(|server| server.id == 0) {
            return nonsense("metadata", "list at least one server, each with an id above 0");
        }
        if let Some(server) = self.metadata.iter().find(|server| port(&server.address).is_none()) {
            return nonsense("metadata", format!("{:?} is not HOST:PORT", server.address));
        }
        Ok(())
    }
}

impl DiskConfig {
    /// A disk with the default I/O backend, and without limits.
    pub fn new(id: u32, path: PathBuf, pool: Option<String>) -> Self {
        Self { id, path, io: IoChoice::Auto, pool, capacity: None, reserve: None, lacks_limits: false }
    }

    /// Its id.
    pub fn disk_id(&self) -> DiskId {
        DiskId(self.id)
    }

    /// The directory of its store, which is below `path` if that is encrypted. Blocks on I/O.
    pub fn store(&self) -> PathBuf {
        holdfast_datadir::store_of(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Config {
        Config {
            cluster: format!("{:032x}", 7),
            id: 1,
            address: "127.0.0.1:0".into(),
            authority: "ca.pem".into(),
            certificate: "cert.pem".into(),
            key: "key.pem".into(),
            cache: default_cache(),
            slices: None,
            listen_address: None,
            telemetry_address: default_telemetry_address(),
            slow_operation: default_slow_operation(),
            leave_on_stop: true,
            test_skip_sync: false,
            launched: None,
            encryption: None,
            labels: Vec::new(),
            scrub: ScrubConfig::default(),
            rebuild: RebuildConfig::default(),
            disks: vec![DiskConfig::new(0, "data".into(), Some("nvme".into()))],
            metadata: vec![MetadataServer { id: 1, address: "127.0.0.1:1".into() }],
        }
    }

    #[test]
    fn the_configuration_round_trips_and_unknown_keys_are_named() {
        let text = toml::to_string(&sample()).expect("encodes");
        let path = Path::new("s/config.toml");
        assert_eq!(holdfast_config::parse::<Config>(&text, path).expect("decodes"), sample());
        let error = holdfast_config::parse::<Config>(&format!("sisk = 1\n{text}"), path).expect_err("unknown key");
        assert_eq!(error.to_string(), "s/config.toml:1: unknown key \"sisk\"; did you mean \"disks\"?");
    }

    #[test]
    fn limits_are_read_as_people_write_them() {
        let disk = |lines: &str| {
            let text =
                toml::to_string(&sample()).expect("encodes").replace("[[disks]]", &format!("[[disks]]\n{lines}"));
            let config = holdfast_config::parse::<Config>(&text, Path::new("c")).map_err(|error| error.to_string())?;
            config.validate().map_err(|invalid| invalid.reason)?;
            assert_eq!(toml::from_str(&toml::to_string(&config).expect("encodes")).ok().as_ref(), Some(&config));
            Ok::<_, String>((config.disks[0].capacity, config.disks[0].reserve))
        };
        assert_eq!(disk("capacity = '10Gi'\nreserve = '20%'"), Ok((Some(Size(10 << 30)), Some(Reserve::Percent(20)))));
        assert_eq!(disk("reserve = '1 GiB'"), Ok((None, Some(Reserve::Bytes(Size(1 << 30))))));
        assert_eq!(disk("reserve = 4096"), Ok((None, Some(Reserve::Bytes(Size(4096))))));
        for wrong in ["reserve = '91 %'", "reserve = 0.2", "reserve = 'much'"] {
            assert!(disk(wrong).is_err_and(|error| error.contains("is neither a size")), "{wrong}");
        }
        assert!(disk("capacity = 100").is_err_and(|error| error.contains("less than 256 MiB")));
    }

    #[test]
    fn invalid_values_are_refused_by_key() {
        let key = |config: Config| config.validate().expect_err("nonsense").key;
        assert_eq!(key(Config { cluster: "xyz".into(), ..sample() }), "cluster");
        assert_eq!(key(Config { id: 0, ..sample() }), "id");
        assert_eq!(key(Config { address: "0.0.0.0:4000".into(), ..sample() }), "address");
        assert_eq!(key(Config { telemetry_address: "x".into(), ..sample() }), "telemetry-address");
        assert_eq!(key(Config { cache: Size(9), ..sample() }), "cache");
        assert_eq!([0, 17].map(|count| key(Config { slices: Some(count), ..sample() })), ["slices"; 2]);
        let scrub = |every, rate| Config { scrub: ScrubConfig { every: Span(every), rate: Size(rate) }, ..sample() };
        assert_eq!(key(scrub(Duration::from_secs(59), 1 << 20)), "every");
        assert_eq!(key(scrub(Duration::from_secs(60), 1)), "rate");
        let rebuild = |rate, share| Config { rebuild: RebuildConfig { rate: Size(rate), share }, ..sample() };
        assert_eq!(key(rebuild(1, 40)), "rebuild");
        assert_eq!(key(rebuild(1 << 20, 0)), "share");
        assert_eq!(key(rebuild(1 << 20, 101)), "share");
        assert_eq!(key(Config { disks: Vec::new(), ..sample() }), "disks");
        let twice = [sample().disks, sample().disks].concat();
        assert_eq!(key(Config { disks: twice, ..sample() }), "disks");
        let disks = vec![DiskConfig::new(0, "data".into(), Some("NVMe".into()))];
        assert_eq!(key(Config { disks, ..sample() }), "pool");
        assert_eq!(key(Config { labels: vec![pool_label(DiskId(0), "hdd")], ..sample() }), "labels");
        assert_eq!(key(Config { metadata: Vec::new(), ..sample() }), "metadata");
        assert_eq!(sample().validate(), Ok(()));
    }
}
