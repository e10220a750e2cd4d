//! Whose rules expire a backup: those of its cluster's schedule, or of that cluster's operator.
//!
//! Invariant: the backups of other owners neither expire, nor fill a place that the rules keep. Their own rules may
//! remove them tomorrow.

use anyhow::{Result, bail};
use holdfast_args::{BackupMaker, BackupOwners};
use holdfast_backup::Backup;
use holdfast_types::ClusterId;
use holdfast_wire::scheduler::began;
use std::collections::BTreeSet;
use std::fmt;

/// The owner of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner {
    pub(crate) maker: BackupMaker,
    /// The first eight digits of its cluster's id.
    cluster: u32,
}

impl Owner {
    pub(crate) fn of(backup: &Backup) -> Self {
        let is_scheduled = began(&backup.labels, backup.origin.taken).is_some();
        let maker = if is_scheduled { BackupMaker::Schedule } else { BackupMaker::Manual };
        Self { maker, cluster: digits(backup.origin.cluster) }
    }
}

/// As `--owner` takes it.
impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{:08x}", self.maker.name(), self.cluster)
    }
}

fn digits(cluster: ClusterId) -> u32 {
    (cluster.0 >> 96) as u32
}

/// Those of the `present` owners that the operator has named. An owner without a cluster is one of `own`.
///
/// # Errors
/// If that is unknown, and several clusters fit.
pub(crate) fn named(
    present: &BTreeSet<Owner>,
    given: &[BackupOwners],
    own: Option<ClusterId>,
) -> Result<BTreeSet<Owner>> {
    let mut named = BTreeSet::new();
    for owners in given {
        let BackupOwners::Of { maker, cluster } = *owners else { return Ok(present.clone()) };
        let cluster = cluster.or(own.map(digits));
        let fits = |owner: &Owner| owner.maker == maker && cluster.is_none_or(|cluster| cluster == owner.cluster);
        let fitting: Vec<Owner> = present.iter().copied().filter(fits).collect();
        if fitting.len() > 1 {
            bail!(
                "several clusters have backups there, and nothing was removed. Pass --cluster FILE, or choose with \
                 --owner among {}; `backup list` shows whose each backup is",
                list(&fitting)
            );
        }
        named.extend(fitting);
    }
    Ok(named)
}

/// Whether `--owner` and `--volume` leave open which cluster they mean. Only a volume's id has a slash.
pub(crate) fn depend_on_cluster(given: &[BackupOwners], volume: Option<&str>) -> bool {
    let is_open = |owners: &BackupOwners| matches!(owners, BackupOwners::Of { cluster: None, .. });
    given.iter().any(is_open) && volume.is_none_or(|text| !text.contains('/'))
}

/// Several owners, as `--owner` takes them.
pub(crate) fn list<'a>(owners: impl IntoIterator<Item = &'a Owner>) -> String {
    owners.into_iter().map(Owner::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use BackupMaker::{Manual, Schedule};

    fn chosen(present: &[(BackupMaker, u32)], given: &str, own: Option<u128>) -> Option<String> {
        let present = present.iter().map(|&(maker, cluster)| Owner { maker, cluster }).collect();
        let given: Vec<BackupOwners> = given.split(',').map(|text| text.parse().unwrap()).collect();
        named(&present, &given, own.map(|own| ClusterId(own << 96))).ok().map(|named| list(&named))
    }

    #[test]
    fn only_an_owners_digits_or_a_volumes_id_name_a_cluster() {
        for (given, volume, expected) in [
            ("manual", None, true),
            ("schedule", Some("db"), true),
            ("schedule", Some("00000002/1"), false),
            ("schedule:00000002", Some("db"), false),
            ("all", None, false),
        ] {
            let owners: BackupOwners = given.parse().unwrap();
            assert_eq!(depend_on_cluster(&[owners], volume), expected, "{given} of {volume:?}");
        }
    }

    #[test]
    fn rules_reach_another_cluster_or_a_schedule_only_by_its_name() {
        let shared = [(Manual, 1), (Manual, 2), (Schedule, 2)];
        for (given, own, expected) in [
            ("manual", Some(1), Some("manual:00000001")),
            ("manual", Some(3), Some("")),
            ("manual", None, None),
            ("schedule", Some(1), Some("")),
            ("schedule", None, Some("schedule:00000002")),
            ("manual,schedule:00000002", Some(1), Some("manual:00000001,schedule:00000002")),
            ("all", None, Some("manual:00000001,manual:00000002,schedule:00000002")),
        ] {
            assert_eq!(chosen(&shared, given, own).as_deref(), expected, "{given} in {own:?}");
        }
        assert_eq!(chosen(&shared[1..], "manual", None).unwrap(), "manual:00000002");
        assert!(
            ["", "mine", "manual:", "manual:2", "all:00000002"].iter().all(|bad| bad.parse::<BackupOwners>().is_err())
        );
    }
}
