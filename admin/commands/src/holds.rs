//! The words for a break in a volume's history that waits for the operator, and the commands that decide.

use crate::clock::date;
use holdfast_backup::{BackupId, HeldBackup, Side, VolumeKey};
use holdfast_types::escape::quote;
use holdfast_types::readable;
use holdfast_wire::branches::Cause;
use holdfast_wire::scheduler::Target;

/// What each side of a break has.
pub fn sides(hold: &HeldBackup) -> String {
    let kept = side(hold.kept);
    let newest = side(hold.newest);
    let event = match hold.cause {
        Some(Cause::MetadataRestore) => "a metadata restore",
        Some(Cause::Promotion | Cause::Replacement) => "a failover",
        Some(Cause::DataLoss) => "a loss of data",
        None => return format!("the ids and the times of the backups disagree, as for {kept}; the last is {newest}"),
    };
    format!("{kept} is from before {event}, and may have data that the newest {newest} lacks")
}

/// Whether a text of [`sides`] is about keeping this backup.
pub(crate) fn keeps(sides: &str, backup: BackupId) -> bool {
    sides.split_once("backup ").is_some_and(|(_, rest)| rest.starts_with(&backup.to_string()))
}

fn side(Side { backup, taken, bytes, inodes }: Side) -> String {
    format!("backup {backup} ({}, {} in {inodes} inodes)", date(taken), readable::bytes(bytes))
}

/// Like [`sides`], for all holds of one volume.
pub fn summary(holds: &[HeldBackup]) -> Option<String> {
    let (first, others) = holds.split_first()?;
    Some(match others.len() {
        0 => sides(first),
        more => format!("{}; `backup list` shows {more} more", sides(first)),
    })
}

/// The command that lets a volume's held backups expire.
pub fn accept_command(target: &Target, volume: VolumeKey) -> String {
    let mut words = vec![format!("holdfast backup accept {} {volume}", quote(&target.url))];
    let options = [("key-file", &target.key_file), ("endpoint", &target.endpoint), ("region", &target.region)];
    words.extend(options.into_iter().filter_map(|(name, value)| Some(format!("--{name} {}", quote(value.as_ref()?)))));
    words.extend(target.instance_credentials.then(|| "--instance-credentials".into()));
    words.join(" ")
}
