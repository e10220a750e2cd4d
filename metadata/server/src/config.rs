//! Configuration of a metadata server: typed, checked, unknown keys refused.
//!
//! Relative paths are relative to the directory of the file, so that the directory can be copied to its host as it is.

use holdfast_config::{Checked, Delay, Nonsense, Size, Span, nonsense, port};
use holdfast_metadata_core::api::RESUME_AFTER;
use holdfast_telemetry::http::OFF;
use holdfast_types::shards::parse_shard;
use holdfast_types::{ClusterId, ServerId, ShardId, limits};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use holdfast_config::ConfigError;
pub use holdfast_datadir::Encryption;

/// `config.toml` of a metadata server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Config {
    /// The cluster id: 32 hexadecimal digits.
    pub cluster: String,
    /// This server's id, which must be listed in `servers`.
    pub id: u64,
    /// The shard of volumes that this server holds. Fixed at its first start. Default 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<u32>,
    /// The `HOST:PORT` (UDP) at which other processes reach this server. A host name is resolved at each connection.
    pub address: String,
    /// The `HOST:PORT` to bind if it differs from `address`, for example inside a container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen_address: Option<String>,
    /// The directory of the Raft logs and tables.
    pub data: PathBuf,
    /// The certificate of the cluster's authority (PEM).
    pub authority: PathBuf,
    /// This process's certificate (PEM).
    pub certificate: PathBuf,
    /// The private key of `certificate` (PEM).
    pub key: PathBuf,
    /// The number of copies of each chunk. Fixed when the cluster forms: `holdfast status` reports a later edit.
    pub replicas: u32,
    /// The number of placement groups: a power of two. Fixed like `replicas`.
    pub groups: u32,
    /// A new cluster waits for this many storage nodes before it first places its groups.
    pub storage_expected: u32,
    /// When a storage disk has been away this long, its data is rebuilt on other disks. Default "10 min", at least "1
    /// s".
    #[serde(default = "default_out_after")]
    pub out_after: Span,
    /// After a crash of all servers, a majority waits this long for the others and then resumes without them.
    /// Set it on every server. Default "30 s", at least "1 s".
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resume_after: Option<Delay>,
    /// The block cache of the tables. The server needs about 130 MiB more. Default "64 MiB", at least "1 MiB".
    #[serde(default = "default_cache")]
    pub cache: Size,
    /// The memory that the scheduled backups may use together. Beyond it the largest one fails. Default: half of what
    /// the host or the container has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_memory: Option<Size>,
    /// The `HOST:PORT` of `/healthz`, `/readyz` and `/metrics` (plain HTTP), or "off". Default "127.0.0.1:0", a free
    /// port that the `ready` line reports. `holdfast init` writes a fixed port.
    #[serde(default = "default_telemetry_address")]
    pub telemetry_address: String,
    /// Requests that take at least this long are logged, with the time of each stage. Default "1 s".
    #[serde(default = "default_slow_operation")]
    pub slow_operation: Span,
    /// Acknowledges writes without syncing them, so a power cut loses data. Only for the control run of the power-loss
    /// test.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub test_skip_sync: bool,
    /// How this process was started. The program sets it.
    #[serde(skip)]
    pub launched: Option<holdfast_wire::launch::Launched>,
    /// Allows a first start without the file `START`, for a `data` volume that is created when the server starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_start: Option<FirstStart>,
    /// Encryption at rest. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// All metadata servers, including this one.
    pub servers: Vec<Server>,
}

/// Permission to start without data. It expires, because a later empty directory means that the server has lost its
/// votes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct FirstStart {
    /// "form" creates the cluster together with the other `servers`, or a further `shard` alone. "join" joins an
    /// existing one.
    pub how: Start,
    /// When the permission expires, in seconds since 1970.
    pub until: u64,
}

/// One metadata server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Server {
    /// Its id.
    pub id: u64,
    /// `HOST:PORT`.
    pub address: String,
}

fn default_out_after() -> Span {
    Span(limits::OUT_AFTER)
}

fn default_cache() -> Size {
    Size(64 << 20)
}

fn default_telemetry_address() -> String {
    holdfast_telemetry::http::ADDRESS_DEFAULT.into()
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
        for entry in [&mut config.data, &mut config.authority, &mut config.certificate, &mut config.key] {
            *entry = base.join(&*entry);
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

    /// How long a majority waits for silent servers; `None` means for ever.
    pub fn resume_delay(&self) -> Option<Duration> {
        self.resume_after.map_or(Some(RESUME_AFTER), |delay| delay.0)
    }

    /// The two shards that this server holds: shard 0, and one of volumes.
    pub fn shards(&self) -> [ShardId; 2] {
        [ShardId::CLUSTER, self.shard.map_or(ShardId::VOLUMES, ShardId)]
    }

    /// This server's id.
    pub fn server_id(&self) -> ServerId {
        ServerId(self.id)
    }
}

impl Checked for Config {
    fn validate(&self) -> Result<(), Nonsense> {
        self.encryption.as_ref().map_or(Ok(()), Encryption::validate)?;
        if self.cluster.len() != 32 || !self.cluster.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return nonsense("cluster", format!("{:?} is not 32 hexadecimal digits", self.cluster));
        }
        if !self.servers.iter().any(|server| server.id == self.id) {
            return nonsense("id", format!("{} is not in the list of servers", self.id));
        }
        if let Some(Err(reason)) = self.shard.map(|shard| parse_shard(&shard.to_string())) {
            return nonsense("shard", reason);
        }
        let mut ids: Vec<u64> = self.servers.iter().map(|server| server.id).collect();
        ids.sort_unstable();
        ids.dedup();
        if ids.len() != self.servers.len() || ids.contains(&0) {
            return nonsense("servers", "ids must be unique and above 0");
        }
        let addresses = self.servers.iter().map(|server| &server.address).chain([&self.address]);
        let addresses = addresses.chain(&self.listen_address);
        for address in addresses {
            if port(address).is_none_or(|port| port == 0) {
                return nonsense("address", format!("{address:?} is not HOST:PORT with a port above 0"));
            }
        }
        let telemetry = &self.telemetry_address;
        if telemetry != OFF && port(telemetry).is_none() {
            return nonsense("telemetry-address", format!("{telemetry:?} is neither HOST:PORT nor \"off\""));
        }
        if !self.groups.is_power_of_two() || self.groups > limits::GROUPS_MAX {
            return nonsense("groups", format!("{} is not a power of two up to {}", self.groups, limits::GROUPS_MAX));
        }
        if self.replicas == 0 || self.replicas as usize > limits::REPLICAS_MAX {
            return nonsense("replicas", format!("{} is not in 1..={}", self.replicas, limits::REPLICAS_MAX));
        }
        if self.storage_expected < self.replicas {
            let nodes = self.storage_expected;
            let replicas = self.replicas;
            return nonsense("storage-expected", format!("{nodes} nodes cannot hold {replicas} replicas"));
        }
        if self.out_after.0 < Duration::from_secs(1) {
            return nonsense("out-after", format!("{} is less than 1 s", self.out_after));
        }
        if let Some(delay) = self.resume_delay().filter(|delay| *delay < Duration::from_secs(1)) {
            let reason = format!("{} is less than 1 s; write for instance \"30 s\", or \"never\"", Span(delay));
            return nonsense("resume-after", reason);
        }
        if self.cache < Size(1 << 20) {
            return nonsense("cache", format!("{} is less than 1 MiB; write for instance \"64 MiB\"", self.cache));
        }
        Ok(())
    }
}

/// What a server does at its first start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Start {
    /// Forms the cluster with the other servers in its configuration.
    Form,
    /// Waits for an existing cluster to bring it up to date.
    Join,
}

impl Start {
    /// The content of the START file.
    pub fn text(self) -> &'static str {
        match self {
            Self::Form => "form\n",
            Self::Join => "join\n",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Config {
        Config {
            cluster: format!("{:032x}", 7),
            id: 1,
            address: "127.0.0.1:4000".into(),
            data: "data".into(),
            authority: "ca.pem".into(),
            certificate: "cert.pem".into(),
            key: "key.pem".into(),
            replicas: 3,
            groups: 256,
            storage_expected: 3,
            out_after: default_out_after(),
            resume_after: None,
            cache: default_cache(),
            backup_memory: None,
            telemetry_address: default_telemetry_address(),
            slow_operation: default_slow_operation(),
            test_skip_sync: false,
            launched: None,
            encryption: None,
            shard: None,
            listen_address: None,
            first_start: None,
            servers: vec![Server { id: 1, address: "127.0.0.1:4000".into() }],
        }
    }

    #[test]
    fn config_round_trips_and_names_unknown_keys() {
        let text = toml::to_string(&sample()).expect("encodes");
        let path = Path::new("m/config.toml");
        assert_eq!(holdfast_config::parse::<Config>(&text, path).expect("decodes"), sample());
        let error = holdfast_config::parse::<Config>(&format!("relicas = 1\n{text}"), path).expect_err("unknown key");
        assert_eq!(error.to_string(), "m/config.toml:1: unknown key \"relicas\"; did you mean \"replicas\"?");
    }

    #[test]
    fn resume_after_is_a_duration_or_never() {
        let text = toml::to_string(&sample()).expect("encodes");
        assert!(!text.contains("resume-after"), "release 0.2.0 must be able to read a new file");
        let delay = |value: &str| {
            let parsed = holdfast_config::parse::<Config>(&format!("resume-after = {value}\n{text}"), Path::new("c"));
            parsed.map(|config| config.resume_delay().map(|delay| delay.as_secs())).map_err(|error| error.to_string())
        };
        assert_eq!(sample().resume_delay(), Some(Duration::from_secs(30)));
        for (value, seconds) in [("5", Some(5)), ("'2 min'", Some(120)), ("'never'", None), ("'Never'", None)] {
            assert_eq!(delay(value), Ok(seconds), "{value}");
        }
        for value in ["0", "-1", "false", "'soon'"] {
            assert!(delay(value).is_err_and(|error| error.contains("\"never\"")), "{value}: {:?}", delay(value));
        }
    }

    #[test]
    fn invalid_value_error_names_its_key() {
        let key = |config: Config| config.validate().expect_err("nonsense").key;
        assert_eq!(key(Config { cluster: "xyz".into(), ..sample() }), "cluster");
        assert_eq!(key(Config { id: 2, ..sample() }), "id");
        assert_eq!(key(Config { servers: [sample().servers, sample().servers].concat(), ..sample() }), "servers");
        assert_eq!(key(Config { address: "host".into(), ..sample() }), "address");
        assert_eq!(key(Config { groups: 3, ..sample() }), "groups");
        assert_eq!(key(Config { replicas: 0, ..sample() }), "replicas");
        assert_eq!(key(Config { storage_expected: 2, ..sample() }), "storage-expected");
        assert_eq!(key(Config { out_after: Span(Duration::ZERO), ..sample() }), "out-after");
        assert_eq!(key(Config { cache: Size(1), ..sample() }), "cache");
        assert_eq!(key(Config { telemetry_address: "9100".into(), ..sample() }), "telemetry-address");
        assert_eq!(sample().validate(), Ok(()));
    }
}
