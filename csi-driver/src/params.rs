//! Parses and validates the fields of requests.

use crate::proto::volume_capability::AccessType;
use crate::proto::volume_capability::access_mode::Mode;
use crate::proto::{CapacityRange, VolumeCapability};
use crate::root::Root;
use holdfast_config::{Size, Span};
use holdfast_volume::{Access, Capacity, VolumeError};
use holdfast_volume::{
    OPEN_WAIT_MAX, OpenPolicy, OpenRule, Placement, RateChange, Schedule, parse_pool, parse_replicas,
};
use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;
use std::str::FromStr;
use tonic::Status;

/// The prefix of informational parameters that Kubernetes adds.
const FROM_KUBERNETES: &str = "csi.storage.k8s.io/";
/// The prefix of a listing's pagination token. The rest of the token is the key of the last entry listed.
const TOKEN: &str = "after:";
/// The volume context key that marks an inline volume.
const EPHEMERAL: &str = "csi.storage.k8s.io/ephemeral";
/// The key that names its pod.
const POD: &str = "csi.storage.k8s.io/pod.uid";
/// The parameters of a volume's schedule, in the order of [`Schedule::parse`].
const SCHEDULE: [&str; 3] = ["snapshotSchedule", "backupSchedule", "backupTarget"];
/// The parameters of a volume's rate limits, in the order of [`holdfast_volume::RATE_OPTIONS`].
const RATES: [&str; 5] = ["writeRate", "readRate", "requestRate", "changeRate", "burst"];
/// The longest accepted pod id in bytes; Kubernetes uses 36.
const POD_BYTES_MAX: usize = 64;
/// The longest name in bytes, which is the specification's limit for strings.
const NAME_BYTES_MAX: usize = 128;

fn invalid<T>(reason: impl Into<String>) -> Result<T, Status> {
    Err(Status::invalid_argument(reason))
}

/// A required field.
pub(crate) fn required<'a>(field: &str, value: &'a str) -> Result<&'a str, Status> {
    if value.is_empty() { invalid(format!("{field} is missing")) } else { Ok(value) }
}

/// A required absolute path.
pub(crate) fn path<'a>(field: &str, value: &'a str) -> Result<&'a std::path::Path, Status> {
    let path = std::path::Path::new(required(field, value)?);
    if path.is_absolute() { Ok(path) } else { invalid(format!("{field} {value:?} is not an absolute path")) }
}

/// Validates the name of a new volume or snapshot.
pub(crate) fn name(name: &str) -> Result<&str, Status> {
    required("name", name)?;
    let banned = |c: char| c.is_control() && !matches!(c, '\t' | '\n' | '\r');
    if name.len() > NAME_BYTES_MAX || name.contains(banned) {
        return invalid(format!("name has at most {NAME_BYTES_MAX} bytes and no control characters"));
    }
    Ok(name)
}

/// Parses a listing's page: the most entries (0: all), and the key after which it starts.
pub(crate) fn page<K: Default + FromStr>(max_entries: i32, token: &str) -> Result<(usize, K), Status> {
    let Ok(count) = usize::try_from(max_entries) else { return invalid(format!("max_entries is {max_entries}")) };
    if token.is_empty() {
        return Ok((count, K::default()));
    }
    match token.strip_prefix(TOKEN).and_then(|key| key.parse().ok()) {
        Some(after) => Ok((count, after)),
        None => Err(Status::aborted(format!("starting_token {token:?} is invalid; list again without one"))),
    }
}

/// The token of the page after a key. Empty without one.
pub(crate) fn token(after: Option<impl Display>) -> String {
    after.map_or_else(String::new, |key| format!("{TOKEN}{key}"))
}

/// Validates a capacity range.
pub(crate) fn capacity(range: Option<&CapacityRange>) -> Result<Capacity, VolumeError> {
    range.map_or(Ok(Capacity::default()), |range| Capacity::new(range.required_bytes, range.limit_bytes))
}

/// How a volume is to be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub(crate) access: Access,
    /// Mount options.
    pub(crate) options: Vec<String>,
    /// The pod's `fsGroup`.
    pub(crate) group: Option<u32>,
}

/// Why a well-formed capability is unsupported. `ValidateVolumeCapabilities` reports it; most other calls fail with
/// `INVALID_ARGUMENT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Unsupported(pub(crate) String);

/// Parses a capability.
pub(crate) fn capability(capability: &VolumeCapability) -> Result<Result<Wanted, Unsupported>, Status> {
    let Some(mode) = &capability.access_mode else { return invalid("volume_capability: access_mode is missing") };
    let unsupported = |reason: String| Ok(Err(Unsupported(reason)));
    let mount = match &capability.access_type {
        None => return invalid("volume_capability: access_type is missing"),
        Some(AccessType::Block(_)) => {
            return unsupported("Holdfast is a file system: it has no block volumes; request a mount volume".into());
        }
        Some(AccessType::Mount(mount)) => mount,
    };
    let access = match Mode::try_from(mode.mode) {
        Ok(Mode::Unknown) => return invalid("volume_capability: access_mode is UNKNOWN"),
        Err(_) => return unsupported(format!("access mode {} is not known", mode.mode)),
        Ok(Mode::SingleNodeWriter) => Access::SingleNodeWriter,
        Ok(Mode::SingleNodeReaderOnly) => Access::SingleNodeReader,
        Ok(Mode::SingleNodeSingleWriter) => Access::SingleNodeSingleWriter,
        Ok(Mode::SingleNodeMultiWriter) => Access::SingleNodeMultiWriter,
        Ok(Mode::MultiNodeReaderOnly) => Access::MultiNodeReader,
        Ok(Mode::MultiNodeSingleWriter) => Access::MultiNodeSingleWriter,
        Ok(Mode::MultiNodeMultiWriter) => Access::MultiNodeMultiWriter,
    };
    let group = match mount.volume_mount_group.as_str() {
        "" => None,
        text => match text.parse() {
            Ok(group) => Some(group),
            Err(_) => return invalid(format!("volume_mount_group {text:?} is not a numeric group id")),
        },
    };
    Ok(Ok(Wanted { access, options: mount.mount_flags.clone(), group }))
}

/// Parses a request's only capability, which must be supported.
pub(crate) fn wanted(given: Option<&VolumeCapability>) -> Result<Wanted, Status> {
    let Some(given) = given else { return invalid("volume_capability is missing") };
    capability(given)?.or_else(|Unsupported(reason)| invalid(reason))
}

/// Checks a request's capabilities, of which there must be at least one. The inner error is the first unsupported one.
pub(crate) fn capabilities(given: &[VolumeCapability]) -> Result<Result<(), Unsupported>, Status> {
    if given.is_empty() {
        return invalid("volume_capabilities are missing");
    }
    // Parse all first, because a malformed capability takes precedence over an unsupported one.
    let read: Vec<_> = given.iter().map(capability).collect::<Result<_, _>>()?;
    Ok(read.into_iter().find_map(Result::err).map_or(Ok(()), Err))
}

/// A storage class's parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Parameters {
    /// The inode limit, if given; the inner `None` means no limit.
    pub(crate) inodes: Option<Option<u64>>,
    /// The pool, and the copies of each chunk.
    pub(crate) placement: Placement,
    /// The open policy.
    pub(crate) open: Option<OpenRule>,
    /// Seconds that open(2) waits for a live node.
    pub(crate) open_wait: Option<u16>,
    /// The rate limits.
    pub(crate) rates: RateChange,
    /// Whether mounts show the snapshots.
    pub(crate) browse_snapshots: Option<bool>,
    /// Whether a deletion purges the volume at once.
    pub(crate) is_unretained: bool,
    /// The parameters as given, without those that the orchestrator adds.
    pub(crate) written: BTreeMap<String, String>,
}

/// Parses parameters. An unknown one is an error, so that a misspelt limit is not ignored.
pub(crate) fn parameters(given: &HashMap<String, String>) -> Result<Parameters, Status> {
    let mut read = Parameters::default();
    for (key, value) in given.iter().filter(|(key, _)| !key.starts_with(FROM_KUBERNETES)) {
        match (key.as_str(), value.as_str(), value.parse()) {
            ("inodes", "none", _) => read.inodes = Some(None),
            ("inodes", _, Ok(inodes)) if inodes > 0 => read.inodes = Some(Some(inodes)),
            ("inodes", ..) => return invalid(format!("parameter inodes: {value:?} must be a positive number or none")),
            ("replicas", text, _) => match parse_replicas(text) {
                Ok(replicas) => read.placement.replicas = Some(replicas),
                Err(reason) => return invalid(format!("parameter replicas: {reason}")),
            },
            ("pool", text, _) => match parse_pool(text) {
                Ok(pool) => read.placement.pool = Some(pool),
                Err(reason) => return invalid(format!("parameter pool: {reason}")),
            },
            ("open", text, _) => match text.parse() {
                Ok(rule) => read.open = Some(rule),
                Err(reason) => return invalid(format!("parameter open: {reason}")),
            },
            ("openWait", text, _) => match text.parse::<Span>().ok().and_then(|wait| wait.whole_seconds(OPEN_WAIT_MAX))
            {
                Some(wait) => read.open_wait = Some(wait),
                None => return invalid(format!("parameter openWait: {text:?} is not 0 to {OPEN_WAIT_MAX} seconds")),
            },
            ("browseSnapshots", text, _) => match holdfast_volume::parse_switch(text) {
                Ok(is_on) => read.browse_snapshots = Some(is_on),
                Err(reason) => return invalid(format!("parameter browseSnapshots: {reason}")),
            },
            ("retention", "none", _) => read.is_unretained = true,
            ("retention", "default", _) => {}
            ("retention", ..) => {
                return invalid(format!(
                    "parameter retention: {value:?} must be none or default; `holdfast volume retention` sets \
                     the default"
                ));
            }
            (key, ..) if Root::KEYS.contains(&key) || SCHEDULE.contains(&key) || RATES.contains(&key) => {}
            _ => {
                let more = [&Root::KEYS[..], &SCHEDULE, &["browseSnapshots", "retention"], &RATES].concat().join(", ");
                return invalid(format!(
                    "unknown parameter {key:?}; the parameters are inodes, open, openWait, pool, replicas, {more}"
                ));
            }
        }
        read.written.insert(key.clone(), value.clone());
    }
    Root::parse(given).map_err(Status::invalid_argument)?;
    let rates = RateChange::parse(RATES, |key| given.get(key));
    read.rates = rates.map_err(|reason| Status::invalid_argument(format!("parameter {reason}")))?;
    // A target may belong to rules that another class gives.
    let [snapshots, backups, _] = SCHEDULE.map(|key| given.get(key).map(String::as_str));
    Schedule::parse(snapshots, backups, None).map_err(Status::invalid_argument)?;
    Ok(read)
}

/// Parses the parameters of a volume attributes class, which may change later.
pub(crate) fn mutable_parameters(given: &HashMap<String, String>) -> Result<Parameters, Status> {
    if let Some(key) = ["pool", "replicas", "retention"].iter().find(|key| given.contains_key(**key)) {
        return invalid(format!("parameter {key} cannot be changed; set it in the storage class"));
    }
    match Root::KEYS.iter().find(|key| given.contains_key(**key)) {
        Some(key) => {
            invalid(format!("parameter {key} cannot be changed; set it in the storage class, or use chown and chmod"))
        }
        None => parameters(given),
    }
}

/// Checks the parameters of a snapshot class, which has none of its own.
pub(crate) fn snapshot_parameters(given: &HashMap<String, String>) -> Result<(), Status> {
    match given.keys().find(|key| !key.starts_with(FROM_KUBERNETES)) {
        Some(key) => invalid(format!("unknown parameter {key:?}; a snapshot class takes no parameters")),
        None => Ok(()),
    }
}

impl Parameters {
    /// Applies the given schedule parameters to a schedule.
    pub(crate) fn scheduled(&self, before: &Schedule) -> Result<Schedule, String> {
        let [snapshots, backups, target] = SCHEDULE.map(|key| self.written.get(key).cloned());
        let (rules_before, target_before) = before.backups.clone().unzip();
        let snapshots = snapshots.or(before.snapshots.as_ref().map(ToString::to_string));
        let backups = backups.or(rules_before.as_ref().map(ToString::to_string));
        let has_backups = Schedule::parse(None, backups.as_deref(), None)?.backups.is_some();
        let target = target.or(target_before.filter(|_| has_backups));
        Schedule::parse(snapshots.as_deref(), backups.as_deref(), target.as_deref())
    }

    /// Applies the given open parameters to a policy.
    pub(crate) fn opened(&self, before: OpenPolicy) -> OpenPolicy {
        OpenPolicy { rule: self.open.unwrap_or(before.rule), wait: self.open_wait.unwrap_or(before.wait) }
    }
}

/// A volume that lives as long as its pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Inline {
    pub(crate) capacity: Capacity,
    /// The instance name of its mount: the pod, if known.
    pub(crate) instance: Option<String>,
}

/// The capacity of a new inline volume, which may have at most `bytes_max`. One that names no size gets that much.
pub(crate) fn bounded(asked: Capacity, bytes_max: Option<u64>) -> Result<Capacity, Status> {
    match (asked.chosen(), bytes_max) {
        (None, Some(required)) => Ok(Capacity { required, limit: 0 }),
        (Some(bytes), Some(most)) if bytes > most => invalid(format!(
            "attribute size: {} exceeds the {} that an inline volume may have; use a claim, or raise the chart's \
             csi.inline.maxSize (--inline-size-max)",
            Size(bytes),
            Size(most)
        )),
        (Some(_), Some(_)) | (_, None) => Ok(asked),
    }
}

/// Parses the context of an inline volume, with its `size` (`1 GiB`, `1Gi`). `None` for other volumes.
pub(crate) fn ephemeral(context: &HashMap<String, String>) -> Result<Option<Inline>, Status> {
    if context.get(EPHEMERAL).is_none_or(|word| word != "true") {
        return Ok(None);
    }
    // The pod's id becomes part of a mount option, so only plain characters are allowed.
    let plain = |uid: &&String| {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        (1..=POD_BYTES_MAX).contains(&uid.len()) && uid.bytes().all(is_plain)
    };
    let instance = context.get(POD).filter(plain).map(|uid| format!("pod/{uid}"));
    Root::parse(context).map_err(Status::invalid_argument)?;
    let Some(size) = context.get("size") else { return Ok(Some(Inline { instance, ..Inline::default() })) };
    match size.parse() {
        Ok(Size(bytes)) => Ok(Some(Inline { capacity: Capacity { required: bytes, limit: 0 }, instance })),
        Err(_) => invalid(format!("attribute size: {size:?} is not a size such as 1Gi")),
    }
}

#[cfg(test)]
mod tests;
