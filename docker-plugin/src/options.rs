//! The options of `docker volume create -o NAME=VALUE`.
//!
//! An unknown option is an error that suggests the nearest known one: a misspelt `acess=single-writer` must not create
//! a volume that two hosts write to.

use holdfast_config::{Size, nearest, slips};
use holdfast_volume::{RATE_OPTIONS, RateChange};
use holdfast_wire::open::OpenRule;
use holdfast_wire::rules_change::refuse_minutes_for_months;
use holdfast_wire::schedule::Schedule;
use holdfast_wire::snapshot::split_name;
use std::collections::BTreeMap;
use std::fmt;

/// Options in the order of the documentation.
fn known() -> Vec<&'static str> {
    let own =
        ["size", "replicas", "pool", "access", "read-only", "open", "from", "snapshots", "backups", "backup-target"];
    [&own[..], &["browse-snapshots", "notify"], &RATE_OPTIONS].concat()
}

/// How many hosts may use a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// Any number of hosts at once.
    #[default]
    Shared,
    /// One host at a time: a container that starts on another host fences the previous host.
    SingleWriter,
}

impl Access {
    /// The option's value.
    pub const fn as_str(self) -> &'static str {
        match self {
            Access::Shared => "shared",
            Access::SingleWriter => "single-writer",
        }
    }

    /// Parses the option's value.
    pub fn parse(text: &str) -> Option<Self> {
        [Access::Shared, Access::SingleWriter].into_iter().find(|access| access.as_str() == text)
    }
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The requested options; omitted ones are `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// The size limit in bytes.
    pub size_bytes: Option<u64>,
    /// Copies of each chunk.
    pub replicas: Option<u32>,
    /// The storage pool.
    pub pool: Option<String>,
    /// How many hosts may use the volume.
    pub access: Option<Access>,
    /// Containers cannot write.
    pub read_only: Option<bool>,
    /// Other hosts' changes raise inotify events.
    pub notify: Option<bool>,
    /// The open policy.
    pub open: Option<OpenRule>,
    /// The snapshot to clone, as `VOLUME@NAME`.
    pub from: Option<String>,
    /// The snapshots and backups that the cluster takes.
    pub schedule: Option<Schedule>,
    /// The rate limits.
    pub rates: RateChange,
    /// Containers find the snapshots in `.snapshots`.
    pub browse_snapshots: Option<bool>,
}

/// Why options are refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionError {
    /// There is no such option.
    #[error(
        "unknown option {given:?}{} Options are {}",
        .nearest.map_or(".".into(), |nearest| format!("; did you mean {nearest:?}?")),
        known().join(", ")
    )]
    Unknown {
        /// The given name.
        given: String,
        /// A known option that is close to it.
        nearest: Option<&'static str>,
    },
    /// The value is invalid.
    #[error("option {name}: {value:?} is not {wanted}")]
    Value {
        /// The option.
        name: &'static str,
        /// The given value.
        value: String,
        /// A description of the valid values.
        wanted: &'static str,
    },
    /// The schedule is invalid.
    #[error("{0}")]
    Schedule(String),
    /// A rate limit is invalid.
    #[error("option {0}")]
    Rate(String),
    /// A value is probably a slip.
    #[error("option {0}")]
    Slip(String),
}

impl Wanted {
    /// Parses the options of `docker volume create`.
    ///
    /// # Errors
    /// [`OptionError`] for the first invalid option in alphabetical order.
    pub fn parse(options: &BTreeMap<String, String>) -> Result<Self, OptionError> {
        let mut wanted = Self::default();
        for (name, value) in options {
            let wrong = |name, wanted| OptionError::Value { name, value: value.clone(), wanted };
            match name.as_str() {
                "size" => wanted.size_bytes = Some(size(value).ok_or_else(|| wrong("size", SIZE))?),
                "replicas" => {
                    let copies = holdfast_volume::parse_replicas(value);
                    wanted.replicas = Some(copies.map_err(|_| wrong("replicas", "a whole number from 1 to 7"))?);
                }
                "pool" => {
                    let pool = holdfast_volume::parse_pool(value);
                    wanted.pool = Some(pool.map_err(|_| wrong("pool", "a name of lowercase letters, digits and '-'"))?);
                }
                "access" => {
                    let access = Access::parse(value).ok_or_else(|| wrong("access", "\"shared\" or \"single-writer\""));
                    wanted.access = Some(access?);
                }
                "browse-snapshots" => {
                    let flag = if value.is_empty() { Ok(true) } else { holdfast_volume::parse_switch(value) };
                    wanted.browse_snapshots =
                        Some(flag.map_err(|_| wrong("browse-snapshots", "\"true\" or \"false\""))?);
                }
                "read-only" => wanted.read_only = Some(flag(value).ok_or_else(|| wrong("read-only", FLAG))?),
                "notify" => wanted.notify = Some(flag(value).ok_or_else(|| wrong("notify", FLAG))?),
                "open" => wanted.open = Some(value.parse().map_err(|_| wrong("open", OPEN))?),
                "from" if split_name(value).is_some() => wanted.from = Some(value.clone()),
                "from" => return Err(wrong("from", FROM)),
                "snapshots" | "backups" | "backup-target" => {
                    let given = |name: &str| options.get(name).map(String::as_str);
                    let schedule = Schedule::parse(given("snapshots"), given("backups"), given("backup-target"));
                    wanted.schedule = Some(schedule.map_err(OptionError::Schedule)?);
                }
                name if RATE_OPTIONS.contains(&name) => {
                    let rates = RateChange::parse(RATE_OPTIONS, |name| options.get(name));
                    wanted.rates = rates.map_err(OptionError::Rate)?;
                }
                _ => {
                    return Err(OptionError::Unknown {
                        given: name.clone(),
                        nearest: nearest(name, known().into_iter()),
                    });
                }
            }
        }
        Ok(wanted)
    }
}

/// Refuses the probable slips in the options of a new volume. Compose and Swarm repeat the stored options of one that
/// exists, which keep their meaning.
pub(crate) fn refuse_slips(options: &BTreeMap<String, String>) -> Result<(), OptionError> {
    for (name, text) in options {
        let doubt = match name.as_str() {
            "size" => slips::sign(text).or_else(|| slips::size(text, "GiB")).map(|doubt| format!("{text} {doubt}")),
            "write-rate" | "read-rate" => slips::rate(text).map(|doubt| format!("{text} {doubt}")),
            "snapshots" | "backups" => refuse_minutes_for_months(text).err(),
            _ => None,
        };
        if let Some(doubt) = doubt {
            return Err(OptionError::Slip(format!("{name}: {doubt}")));
        }
    }
    Ok(())
}

/// The valid values, as an error describes them.
const FROM: &str = "a snapshot, VOLUME@NAME; `holdfast snapshot create VOLUME NAME` takes one";
/// The valid values, as an error describes them.
const OPEN: &str = "\"shared\", \"single-writer\" or \"exclusive\"";
/// The valid values, as an error describes them.
const SIZE: &str = "a size greater than 0 with its unit, for instance \"20GiB\" or \"500 MB\"";
/// The valid values, as an error describes them.
const FLAG: &str = "\"true\" or \"false\"";
/// A smaller number without a unit lacks it by mistake: such a volume could not hold one block.
const BARE_BYTES_MIN: u64 = 4096;

fn flag(text: &str) -> Option<bool> {
    match text {
        // `-o read-only` comes without a value.
        "" | "true" => Some(true),
        "false" => Some(false),
        _ => None,
    }
}

fn size(text: &str) -> Option<u64> {
    let least = if text.contains(char::is_alphabetic) { 1 } else { BARE_BYTES_MIN };
    text.parse::<Size>().ok().map(|Size(bytes)| bytes).filter(|bytes| *bytes >= least)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(pairs: &[(&str, &str)]) -> Result<Wanted, OptionError> {
        Wanted::parse(&pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect())
    }

    fn said(pairs: &[(&str, &str)]) -> String {
        parse(pairs).expect_err("refused").to_string()
    }

    #[test]
    fn all_options_are_parsed_and_optional() {
        assert_eq!(parse(&[]), Ok(Wanted::default()));
        let all = parse(&[
            ("size", "20GiB"),
            ("replicas", "3"),
            ("pool", "hdd"),
            ("access", "single-writer"),
            ("read-only", "true"),
            ("notify", ""),
            ("open", "exclusive"),
            ("from", "db@nightly"),
            ("snapshots", "hourly=2,daily=7"),
            ("backups", "daily=1"),
            ("backup-target", "far"),
            ("read-rate", "1MiB/s"),
            ("browse-snapshots", ""),
        ]);
        let wanted = Wanted {
            size_bytes: Some(20 << 30),
            replicas: Some(3),
            pool: Some("hdd".into()),
            access: Some(Access::SingleWriter),
            read_only: Some(true),
            notify: Some(true),
            open: Some(OpenRule::Exclusive),
            from: Some("db@nightly".into()),
            schedule: Schedule::parse(Some("hourly=2,daily=7"), Some("daily=1"), Some("far")).ok(),
            rates: RateChange { limits: [None, Some(Some(1 << 20)), None, None], burst: None },
            browse_snapshots: Some(true),
        };
        assert_eq!(all, Ok(wanted));
        assert_eq!(parse(&[("read-only", "")]).expect("a flag").read_only, Some(true));
        assert_eq!(parse(&[("access", "shared"), ("read-only", "false")]).expect("said").access, Some(Access::Shared));
    }

    #[test]
    fn an_unknown_option_is_refused_with_the_nearest_known_one() {
        assert!(said(&[("acess", "single-writer")]).contains("did you mean \"access\""));
        assert!(said(&[("readonly", "true")]).contains("did you mean \"read-only\""));
        assert!(said(&[("replica", "3")]).contains("did you mean \"replicas\""));
        assert!(said(&[("uid", "3")]).starts_with("unknown option \"uid\". Options are"));
    }

    #[test]
    fn a_slip_is_refused_for_a_new_volume_and_still_describes_an_old_one() {
        for (name, value, advice) in [
            ("size", "+5G", "without a sign"),
            ("size", "20480", "20480GiB"),
            ("write-rate", "100Mb/s", "12.5MB/s"),
            ("backups", "1m=12", "1min"),
        ] {
            let options = BTreeMap::from([(name.to_owned(), value.to_owned())]);
            assert!(refuse_slips(&options).expect_err(value).to_string().contains(advice), "{value}");
            assert!(Wanted::parse(&options).is_ok(), "{value}");
        }
    }

    #[test]
    fn an_invalid_value_is_refused_with_the_valid_ones() {
        for wrong in ["20", "20X", "0 B", "-1", "", "twenty GiB"] {
            let said = said(&[("size", wrong)]);
            assert!(said.contains(&format!("{wrong:?}")) && said.contains("GiB"), "{said}");
        }
        for wrong in ["db", "db@", "@x", ""] {
            assert!(said(&[("from", wrong)]).contains("VOLUME@NAME"));
        }
        assert!(said(&[("snapshots", "daily")]).contains("INTERVAL=COUNT"));
        assert!(said(&[("backup-target", "far")]).contains("needs a schedule"));
        assert!(said(&[("replicas", "0")]).contains("whole number"));
        assert!(said(&[("replicas", "8")]).contains("from 1 to 7"));
        assert!(said(&[("access", "exclusive")]).contains("single-writer"));
        assert!(said(&[("open", "alone")]).contains("single-writer"));
        assert!(said(&[("read-only", "yes")]).contains("\"true\" or \"false\""));
    }
}
