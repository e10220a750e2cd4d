//! Mount options: the text after `-o`.
//!
//! An unknown option is an error that suggests a close known one, so a misspelt `soft` cannot give a hard mount.
//! Generic options without effect here (`defaults`, `nofail`, `_netdev`, ...) are accepted, so that `fstab` lines and
//! container runtimes need no special case.

use crate::lost::{self, OnLost};
use holdfast_cache::{SIZE_BYTES_DEFAULT, SIZE_BYTES_MIN, Settings as DiskCacheSettings};
use holdfast_client::{Size, Span};
use holdfast_types::limits::WRITEBACK_DELAY;
use holdfast_types::{FileName, InstanceGeneration};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

const INSTANCE_BYTES_MAX: usize = 253;
/// As for the value of a Kubernetes label.
const ZONE_BYTES_MAX: usize = 63;
/// More than a host's memory is of no use, and the mount takes three times as much address space.
const WRITE_BUFFER_BYTES_MAX: u64 = 1 << 40;

/// How a volume is to be mounted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The mount is read-only.
    pub read_only: bool,
    /// The option `rw` was given. A credential or a snapshot can make the mount read-only all the same.
    pub asks_to_write: bool,
    /// Root counts as `nobody`. Set by the credential, not by an option.
    pub root_squash: bool,
    /// Whether other users may access the mount. `None`: only if root mounts it.
    pub allow_other: Option<bool>,
    /// Calls fail with `EIO` after the cluster has not responded for this long. `None`: they wait (`hard`).
    pub soft: Option<Duration>,
    /// Size of the read cache. `None`: the client's default.
    pub cache_bytes: Option<u64>,
    /// The directory of the host's disk cache.
    pub disk_cache: Option<PathBuf>,
    /// Its size. `None`: the default.
    pub disk_cache_bytes: Option<u64>,
    /// Limit on unflushed writes. `None`: the client's default.
    pub write_buffer_bytes: Option<u64>,
    /// How long a written byte may wait before it is sent. `None`: the client's default, 1 s.
    pub writeback_delay: Option<Duration>,
    /// `HOST:PORT` of `/healthz`, `/readyz` and `/metrics`, or `off`. `None`: a free port of loopback.
    pub telemetry: Option<String>,
    /// Calls that take this long are logged. `None`: 1 s.
    pub slow_operation: Option<Duration>,
    /// Set-id bits of programs are honoured.
    pub set_id: bool,
    /// Device files work.
    pub devices: bool,
    /// Programs can be run.
    pub execute: bool,
    /// Reads update the access time by the `relatime` rule. Otherwise they never do.
    pub relatime: bool,
    /// Namespace and attribute changes are durable when the call returns.
    pub dirsync: bool,
    /// Every write is durable when it returns, as with `O_SYNC`. Implies `dirsync`.
    pub sync: bool,
    /// The path from the volume's root to the directory that is mounted.
    pub subdir: Vec<FileName>,
    /// SELinux labels, by the name of their option.
    pub labels: BTreeMap<String, String>,
    /// `close` waits as `fsync` does. Implies `dirsync`. `None`: only if `sync(2)` cannot wait for the mount.
    pub flush_on_close: Option<bool>,
    /// After 10 s of silence, any other host's change fences the mount for good.
    pub strict_fence: bool,
    /// Whether other hosts' changes raise inotify and fanotify events. `None`: wherever that works, unless the mount is
    /// read-only.
    pub notify: Option<bool>,
    /// The mount is `fuseblk` if it can be, so that `sync` and `umount` wait.
    pub fuseblk: bool,
    /// No other mount of the volume is allowed while this one exists.
    pub exclusive: bool,
    /// Enables the kernel's write-back cache. Only for exclusive mounts.
    pub writeback_cache: bool,
    /// The orchestrator's name for the container that uses the mount. A mount with the same volume and instance and a
    /// higher generation fences this one.
    pub instance: Option<String>,
    /// The generation of that instance. Requires `instance`.
    pub generation: InstanceGeneration,
    /// The zone whose storage nodes are preferred for reads.
    pub zone: Option<String>,
    /// For plugins: requests wait for the consent of the plugin that started the mount (`gate.rs`).
    pub gate: bool,
    /// What callers see after the cluster has ended the mount's session.
    pub on_lost: OnLost,
    /// Where to save writes that can no longer be sent.
    pub quarantine: Quarantine,
}

/// Where to save writes that can no longer be sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Quarantine {
    /// `/var/lib/holdfast/quarantine` for root, and a per-user folder otherwise.
    #[default]
    Usual,
    /// A folder.
    At(PathBuf),
    /// The writes are discarded.
    Off,
}

impl Quarantine {
    /// The folder, if there is one.
    pub fn folder(&self) -> Option<PathBuf> {
        match self {
            Self::Usual => Some(lost::quarantine()),
            Self::At(folder) => Some(folder.clone()),
            Self::Off => None,
        }
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            read_only: false,
            asks_to_write: false,
            root_squash: false,
            allow_other: None,
            soft: None,
            cache_bytes: None,
            disk_cache: None,
            disk_cache_bytes: None,
            write_buffer_bytes: None,
            writeback_delay: None,
            telemetry: None,
            slow_operation: None,
            set_id: false,
            devices: false,
            execute: true,
            relatime: true,
            dirsync: false,
            sync: false,
            subdir: Vec::new(),
            labels: BTreeMap::new(),
            flush_on_close: None,
            strict_fence: false,
            notify: None,
            fuseblk: true,
            exclusive: false,
            writeback_cache: false,
            instance: None,
            generation: InstanceGeneration(0),
            zone: None,
            gate: false,
            on_lost: OnLost::default(),
            quarantine: Quarantine::default(),
        }
    }
}

/// Why options cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionError {
    /// There is no such option.
    #[error(
        "unknown mount option {given:?}; {}",
        .nearest.map_or("`holdfast mount --help` lists the options".into(), |nearest| format!("did you mean {nearest:?}?"))
    )]
    Unknown {
        /// The option as given.
        given: String,
        /// A known option that is close to it.
        nearest: Option<&'static str>,
    },
    /// `writeback_cache` conflicts with another option.
    #[error("mount option writeback_cache conflicts with {other}: {reason}. Remove one of them")]
    NoWriteBack {
        /// The other option.
        other: &'static str,
        /// Why they conflict.
        reason: &'static str,
    },
    /// The value is missing or wrong.
    #[error("mount option {name}: {value:?} is not {wanted}")]
    Value {
        /// The option.
        name: String,
        /// The value as given.
        value: String,
        /// A description of the valid values.
        wanted: &'static str,
    },
}

/// Holdfast's options, with their syntax.
pub const KNOWN: &[&str] = &[
    "ro",
    "rw",
    "allow_other",
    "noallow_other",
    "hard",
    "soft=SECONDS",
    "cache=SIZE",
    "disk_cache=DIRECTORY",
    "disk_cache_size=SIZE",
    "write_buffer=SIZE",
    "writeback_delay=DURATION",
    "telemetry=HOST:PORT",
    "slow_operation=DURATION",
    "suid",
    "nosuid",
    "dev",
    "nodev",
    "exec",
    "noexec",
    "relatime",
    "noatime",
    "sync",
    "async",
    "dirsync",
    "flush_on_close",
    "noflush_on_close",
    "strict_fence",
    "notify",
    "nonotify",
    "nofuseblk",
    "exclusive",
    "noexclusive",
    "writeback_cache",
    "instance=NAME",
    "generation=N",
    "on_lost=eio|block|kill",
    "quarantine=DIRECTORY|off",
    "zone=NAME",
    "subdir=PATH",
    "context=LABEL",
];

/// Options that are accepted and ignored, because they describe the default or are meant for other programs.
const IGNORED: &[&str] = &[
    "defaults",
    "lazytime",
    "nodiratime",
    "diratime",
    "nolazytime",
    "norelatime",
    "nostrictatime",
    "acl",
    "user_xattr",
    "seclabel",
    "auto",
    "noauto",
    "user",
    "nouser",
    "users",
    "nofail",
    "_netdev",
    "default_permissions",
    "iversion",
    "noiversion",
];

impl Options {
    /// Parses the comma-separated values of all `-o` flags. Later options win.
    ///
    /// # Errors
    /// [`OptionError`], which names the invalid option.
    pub fn parse(texts: &[String]) -> Result<Self, OptionError> {
        Self::default().with(texts)
    }

    /// Like [`Self::parse`], with these options as the defaults.
    ///
    /// # Errors
    /// [`OptionError`], which names the invalid option.
    pub fn with(self, texts: &[String]) -> Result<Self, OptionError> {
        let mut options = self;
        for given in holdfast_mounts::split_options(texts) {
            options.apply(given)?;
        }
        options.dirsync |= options.sync || options.flush_on_close == Some(true);
        if options.instance.is_none() && options.generation.0 > 0 {
            return Err(OptionError::Value {
                name: "generation".into(),
                value: options.generation.to_string(),
                wanted: "valid without instance=NAME; set both options",
            });
        }
        if let (None, Some(bytes)) = (&options.disk_cache, options.disk_cache_bytes) {
            return Err(OptionError::Value {
                name: "disk_cache_size".into(),
                value: holdfast_types::readable::bytes(bytes),
                wanted: "valid without disk_cache=DIRECTORY; set both options",
            });
        }
        match options {
            Self { writeback_cache: true, exclusive: false, .. } => Err(OptionError::NoWriteBack {
                other: "noexclusive",
                reason: "the kernel would ignore size changes made by other hosts",
            }),
            Self { writeback_cache: true, on_lost: OnLost::Block, .. } => Err(OptionError::NoWriteBack {
                other: "on_lost=block",
                reason: "programs with dirty pages could not be killed once the session is lost",
            }),
            _ => Ok(options),
        }
    }

    /// Whether the mount repeats other hosts' changes. No other host changes the volume of an exclusive mount.
    pub(crate) fn echoes(&self) -> bool {
        self.notify.unwrap_or(!self.read_only) && !self.exclusive
    }

    /// The disk cache, if the mount has one.
    pub fn disk_cache_settings(&self) -> Option<DiskCacheSettings> {
        let size_bytes = self.disk_cache_bytes.unwrap_or(SIZE_BYTES_DEFAULT);
        Some(DiskCacheSettings { directory: self.disk_cache.clone()?, size_bytes })
    }

    /// How long a write may stay in each cache. With the kernel's write-back cache, the kernel and the client each get
    /// half of `writeback_delay`.
    pub(crate) fn delay_of_each_cache(&self) -> Duration {
        self.writeback_delay.unwrap_or(WRITEBACK_DELAY) / if self.writeback_cache { 2 } else { 1 }
    }

    fn apply(&mut self, given: &str) -> Result<(), OptionError> {
        let (name, value) = given.split_once('=').map_or((given, None), |(name, value)| (name, Some(value)));
        let is_for_others = IGNORED.contains(&name) || name.starts_with("x-") || name == "comment";
        match (name, value) {
            ("ro" | "rw", None) => {
                self.read_only = name == "ro";
                self.asks_to_write = name == "rw";
            }
            ("allow_other", None) => self.allow_other = Some(true),
            ("noallow_other", None) => self.allow_other = Some(false),
            ("hard", None) => self.soft = None,
            ("suid", None) => self.set_id = true,
            ("nosuid", None) => self.set_id = false,
            ("dev", None) => self.devices = true,
            ("nodev", None) => self.devices = false,
            ("exec", None) => self.execute = true,
            ("noexec", None) => self.execute = false,
            ("noatime", None) => self.relatime = false,
            ("sync", None) => self.sync = true,
            ("async", None) => self.sync = false,
            ("subdir", value) => self.subdir = subdir(value.unwrap_or(""))?,
            ("context" | "fscontext" | "defcontext" | "rootcontext", value) => {
                self.labels.insert(name.into(), label(name, value.unwrap_or(""))?);
            }
            ("dirsync", None) => self.dirsync = true,
            ("flush_on_close", None) => self.flush_on_close = Some(true),
            ("noflush_on_close", None) => self.flush_on_close = Some(false),
            ("strict_fence", None) => self.strict_fence = true,
            ("notify" | "nonotify", None) => self.notify = Some(name == "notify"),
            ("nofuseblk", None) => self.fuseblk = false,
            // A running supervisor hands its first options to each new worker, and fstab may still have this one.
            ("io_uring", None) => {}
            ("exclusive", None) => self.exclusive = true,
            ("noexclusive", None) => self.exclusive = false,
            ("writeback_cache", None) => {
                self.writeback_cache = true;
                self.exclusive = true;
            }
            // `strictatime` acts as `relatime`, because it would cost a replicated change for every read.
            ("relatime" | "atime" | "strictatime", None) => self.relatime = true,
            ("soft", value) => self.soft = Some(duration(name, value.unwrap_or(""))?),
            ("writeback_delay", value) => self.writeback_delay = Some(duration(name, value.unwrap_or(""))?),
            ("slow_operation", value) => self.slow_operation = Some(duration(name, value.unwrap_or(""))?),
            ("telemetry", Some(value)) => self.telemetry = Some(telemetry(value)?),
            ("instance", value) => self.instance = Some(instance(value.unwrap_or(""))?),
            ("zone", value) => self.zone = Some(zone(value.unwrap_or(""))?),
            ("gate", None) => self.gate = true,
            ("on_lost", value) => self.on_lost = on_lost(value.unwrap_or(""))?,
            ("quarantine", value) => self.quarantine = quarantine(value.unwrap_or(""))?,
            ("generation", value) => self.generation = generation(value.unwrap_or(""))?,
            ("cache", value) => self.cache_bytes = Some(size(name, value.unwrap_or(""))?),
            ("disk_cache", value) => self.disk_cache = Some(disk_cache(value.unwrap_or(""))?),
            ("disk_cache_size", value) => self.disk_cache_bytes = Some(disk_cache_size(value.unwrap_or(""))?),
            ("write_buffer", value) => self.write_buffer_bytes = Some(write_buffer(value.unwrap_or(""))?),
            _ if is_for_others => {}
            _ => return Err(OptionError::Unknown { given: given.into(), nearest: nearest(name, value.is_some()) }),
        }
        Ok(())
    }
}

/// Parses a positive duration.
fn duration(name: &str, value: &str) -> Result<Duration, OptionError> {
    value.parse().ok().map(|Span(span)| span).filter(|span| !span.is_zero()).ok_or_else(|| OptionError::Value {
        name: name.into(),
        value: value.into(),
        wanted: "a duration above 0, such as 30 (seconds), 250ms or 1h30m",
    })
}

/// Parses a path from the volume's root.
fn subdir(value: &str) -> Result<Vec<FileName>, OptionError> {
    let names = value.split('/').filter(|name| !matches!(*name, "" | ".")).map(|name| FileName::new(name.as_bytes()));
    names.collect::<Result<Vec<_>, _>>().ok().filter(|_| !value.is_empty()).ok_or_else(|| OptionError::Value {
        name: "subdir".into(),
        value: value.into(),
        wanted: "a path in the volume, without \"..\"",
    })
}

/// Parses an SELinux label, which may be quoted. The check keeps it from adding options to the kernel's.
fn label(name: &str, value: &str) -> Result<String, OptionError> {
    let label = value.strip_prefix('"').and_then(|value| value.strip_suffix('"')).unwrap_or(value);
    let is_label = label.contains(':') && label.chars().all(|c| c.is_ascii_alphanumeric() || "_-.:,".contains(c));
    is_label.then(|| label.to_owned()).ok_or_else(|| OptionError::Value {
        name: name.into(),
        value: value.into(),
        wanted: "an SELinux label, such as \"system_u:object_r:container_file_t:s0:c1,c2\" with the quotes",
    })
}

/// Parses a name of up to 253 bytes, the limit for host and pod names.
fn instance(value: &str) -> Result<String, OptionError> {
    let wanted = if value.contains(char::is_control) {
        "a valid name: it has a control character, such as a tab or a line break. Remove that character"
    } else if !(1..=INSTANCE_BYTES_MAX).contains(&value.len()) {
        "a name of 1 to 253 bytes"
    } else {
        return Ok(value.to_owned());
    };
    Err(OptionError::Value { name: "instance".into(), value: value.into(), wanted })
}

/// Parses the name of a zone.
///
/// # Errors
/// [`OptionError::Value`]
pub fn zone(value: &str) -> Result<String, OptionError> {
    let is_name = (1..=ZONE_BYTES_MAX).contains(&value.len())
        && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    is_name.then(|| value.to_owned()).ok_or_else(|| OptionError::Value {
        name: "zone".into(),
        value: value.into(),
        wanted: "a name of 1 to 63 letters, digits, dashes, underscores and dots",
    })
}

fn on_lost(value: &str) -> Result<OnLost, OptionError> {
    match value {
        "eio" => Ok(OnLost::Error),
        "block" => Ok(OnLost::Block),
        "kill" => Ok(OnLost::Kill),
        _ => {
            let wanted = "eio (calls fail), block (calls wait) or kill (processes with open files are killed)";
            Err(OptionError::Value { name: "on_lost".into(), value: value.into(), wanted })
        }
    }
}

/// Parses `off` or an absolute path. The worker may have a different working directory than its caller.
fn quarantine(value: &str) -> Result<Quarantine, OptionError> {
    match value {
        "off" => Ok(Quarantine::Off),
        _ if value.starts_with('/') => Ok(Quarantine::At(value.into())),
        _ => {
            let wanted = "a directory (an absolute path) or off";
            Err(OptionError::Value { name: "quarantine".into(), value: value.into(), wanted })
        }
    }
}

/// Parses the directory of a disk cache. The worker may have a different working directory than its caller.
///
/// # Errors
/// [`OptionError::Value`]
pub fn disk_cache(value: &str) -> Result<PathBuf, OptionError> {
    (value.starts_with('/') && !value.contains(',')).then(|| value.into()).ok_or_else(|| OptionError::Value {
        name: "disk_cache".into(),
        value: value.into(),
        wanted: "an absolute path without a comma, such as /var/cache/holdfast",
    })
}

/// Parses the size of a disk cache.
///
/// # Errors
/// [`OptionError::Value`]
pub fn disk_cache_size(value: &str) -> Result<u64, OptionError> {
    let bytes = value.parse().ok().map(|Size(bytes)| bytes);
    bytes.filter(|bytes| *bytes >= SIZE_BYTES_MIN).ok_or_else(|| OptionError::Value {
        name: "disk_cache_size".into(),
        value: value.into(),
        wanted: "a size of at least 16 MiB, such as 100G, 1.5TiB or 500GB",
    })
}

fn generation(value: &str) -> Result<InstanceGeneration, OptionError> {
    value.parse().map(InstanceGeneration).map_err(|_| OptionError::Value {
        name: "generation".into(),
        value: value.into(),
        wanted: "a number (a higher generation takes over from a lower one)",
    })
}

/// `off`, or `HOST:PORT`.
fn telemetry(value: &str) -> Result<String, OptionError> {
    if holdfast_client::port(value).is_some() || value == holdfast_telemetry::http::OFF {
        return Ok(value.into());
    }
    let wanted = "HOST:PORT or off";
    Err(OptionError::Value { name: "telemetry".into(), value: value.into(), wanted })
}

fn write_buffer(value: &str) -> Result<u64, OptionError> {
    let wanted = "a size of at most 1 TiB, such as 256M or 4G";
    let too_large = || OptionError::Value { name: "write_buffer".into(), value: value.into(), wanted };
    Some(size("write_buffer", value)?).filter(|bytes| *bytes <= WRITE_BUFFER_BYTES_MAX).ok_or_else(too_large)
}

/// Parses a positive size.
fn size(name: &str, value: &str) -> Result<u64, OptionError> {
    value.parse().ok().map(|Size(bytes)| bytes).filter(|bytes| *bytes > 0).ok_or_else(|| OptionError::Value {
        name: name.into(),
        value: value.into(),
        wanted: "a size above 0, such as 64M, 1.5GiB or 500MB",
    })
}

/// A known option that is close to this name. One that was given a value cannot mean a flag: `uid=0` is not `suid`.
fn nearest(given: &str, has_value: bool) -> Option<&'static str> {
    let name = |option: &'static str| option.split('=').next().unwrap_or(option);
    let mut known = KNOWN.iter().copied().filter(|option| !has_value || option.contains('='));
    let meant = holdfast_client::nearest(given, known.clone().map(name))?;
    known.find(|option| name(option) == meant)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Options, OptionError> {
        Options::parse(&[text.into()])
    }

    #[test]
    fn options_are_read_with_their_units_and_later_ones_win() {
        let options = parse("ro,soft=30,cache=64M, writeback_delay=250ms,rw,noatime,_netdev,x-systemd.automount,suid");
        let expected = Options {
            asks_to_write: true,
            soft: Some(Duration::from_secs(30)),
            cache_bytes: Some(64 << 20),
            writeback_delay: Some(Duration::from_millis(250)),
            set_id: true,
            relatime: false,
            ..Options::default()
        };
        assert_eq!(options, Ok(expected));
        assert_eq!(parse("zone=eu-west-1a").map(|options| options.zone), Ok(Some("eu-west-1a".into())));
        let named = parse("generation=7,instance=db-0").map(|options| (options.instance, options.generation));
        assert_eq!(named, Ok((Some("db-0".into()), InstanceGeneration(7))));
        let lost = parse("on_lost=kill,quarantine=/q").map(|options| (options.on_lost, options.quarantine));
        assert_eq!(lost, Ok((OnLost::Kill, Quarantine::At("/q".into()))));
        assert_eq!(Options::parse(&[]), Ok(Options::default()));
    }

    #[test]
    fn the_write_back_cache_makes_a_mount_exclusive_and_shares_the_delay() {
        let options = parse("writeback_cache,writeback_delay=4").expect("good");
        assert_eq!((options.exclusive, options.delay_of_each_cache()), (true, Duration::from_secs(2)));
        for text in ["writeback_cache,noexclusive", "on_lost=block,writeback_cache"] {
            assert!(matches!(parse(text), Err(OptionError::NoWriteBack { .. })), "{text}");
        }
    }

    #[test]
    fn a_misspelt_option_is_an_error_that_names_the_nearest() {
        let nearest = |text| match parse(text) {
            Err(OptionError::Unknown { nearest, .. }) => nearest,
            other => panic!("{text}: {other:?}"),
        };
        assert_eq!(nearest("sotf=3"), Some("soft=SECONDS"));
        assert_eq!(nearest("alow_other"), Some("allow_other"));
        assert_eq!(nearest("writeback=1"), Some("writeback_delay=DURATION"));
        assert_eq!(["uid=1000", "gid=5", "compress", "x"].map(nearest), [None; 4]);
    }

    #[test]
    fn the_usual_options_of_other_file_systems_are_accepted() {
        assert_eq!(parse("acl,user_xattr,norelatime,sync,async,subdir=/"), Ok(Options::default()));
        let options =
            parse(r#"sync,context="u:r:t:s0:c1,c2",subdir=/a/./b/,soft=1h,cache=1g,rootcontext=u:r:t"#).expect("good");
        assert_eq!((options.sync, options.dirsync, options.subdir.len()), (true, true, 2));
        assert_eq!((options.soft, options.cache_bytes), (Some(Duration::from_secs(3600)), Some(1 << 30)));
        assert_eq!(Vec::from_iter(options.labels.values()), ["u:r:t:s0:c1,c2", "u:r:t"]);
    }

    #[test]
    fn a_refused_instance_name_gets_its_own_reason() {
        let reason = |name: &str| parse(&format!("instance={name}")).expect_err("refused").to_string();
        let [control, long] = ["a\nb", &"n".repeat(254)].map(reason);
        assert!(control.contains(r#""a\nb""#) && control.contains("control character"), "{control}");
        assert!(!control.contains("253") && long.contains("253 bytes") && !long.contains("control"), "{long}");
    }

    #[test]
    fn a_value_out_of_its_bounds_is_an_error() {
        for text in [
            "zone=",
            "zone=a/b",
            "instance=",
            "generation=x",
            "generation=3",
            "soft",
            "soft=",
            "soft=0",
            "soft=-1",
            "soft=1x",
            "cache=1X",
            "write_buffer=1000T",
            "disk_cache",
            "disk_cache=here",
            "disk_cache_size=1G",
            "disk_cache=/c,disk_cache_size=100",
            "subdir=",
            "subdir=a/../..",
            "context=",
            r#"context="u:r:t"#,
            r#"context="u:r:t"x"#,
            "cache=99999999999G",
            "telemetry=9000",
            "on_lost=panic",
            "quarantine=here",
            "quarantine",
        ] {
            assert!(matches!(parse(text), Err(OptionError::Value { .. })), "{text}");
        }
    }
}
