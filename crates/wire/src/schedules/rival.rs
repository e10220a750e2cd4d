//! Another volume whose backups cast doubt on one of this cluster.
//!
//! Only the repository shows that, and the leader never reads it. So whoever lists the backups leaves the result in a
//! label of the volume, from which the leader makes a finding. Earlier releases keep these labels and ignore them.

use crate::volume::Labels;
use holdfast_types::escape::{argument, quote};

/// The label of a standby whose source may have been replaced by the [`Rival`].
pub const NEWER_LABEL: &str = "holdfast.io/standby-newer";
/// The label of a volume that has the same history as the [`Rival`], while both are being backed up.
pub const FORK_LABEL: &str = "holdfast.io/forked";

/// A volume in a repository. It names no backup, so that the label seldom changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rival {
    /// Its `VOLUME ID` in the list of backups.
    pub id: String,
    pub name: String,
    /// The backup target or the URL at which to follow it. `None` if no command should be offered: only its name relates
    /// it to the standby's source, or its repository needs a target that the cluster lacks.
    pub target: Option<String>,
}

impl Rival {
    /// The one in a label, if that is set and well-formed.
    pub fn of(labels: &Labels, label: &str) -> Option<Self> {
        let (id, rest) = labels.get(label)?.split_once(' ')?;
        // No volume's name contains a slash.
        let (name, target) = rest.split_once('/')?;
        let is_id = id.chars().all(|c| c.is_ascii_hexdigit() || c == '/');
        let target = (!target.is_empty()).then(|| target.into());
        is_id.then(|| Self { id: id.into(), name: name.into(), target })
    }

    /// The value of its label.
    pub fn encode(&self) -> String {
        format!("{} {}/{}", self.id, self.name, self.target.as_deref().unwrap_or_default())
    }

    /// The command that makes a volume its standby.
    pub fn follow_command(&self, volume: &str) -> Option<String> {
        let id = &self.id;
        let target = quote(self.target.as_ref()?);
        Some(format!("holdfast admin standby create --from={target} --source {id} --replace {}", argument(volume)))
    }

    /// What to do about a standby whose source it may have replaced.
    pub fn advice(&self, standby: &str) -> String {
        let other = format!("volume {} ({:?})", self.id, self.name);
        match self.follow_command(standby) {
            Some(command) => {
                format!("If {other} has replaced the source, follow it. A snapshot keeps the present point: {command}")
            }
            None => format!(
                "The {other} has a newer backup, but no recorded history in common with the source. Make it the \
                 standby's source only if you know that it is the same volume"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_keeps_its_stored_form_and_gives_a_command_for_any_name() {
        let read = |text: &str| Rival::of(&Labels::from([(FORK_LABEL.into(), text.into())]), FORK_LABEL);
        let stored = "3fa9c2d1/17 my db//srv/Jo's backups";
        let rival = read(stored).unwrap();
        assert_eq!((&rival.name[..], &rival.encode()[..]), ("my db", stored));
        assert_eq!(
            rival.follow_command("-db").unwrap(),
            r#"holdfast admin standby create --from="/srv/Jo's backups" --source 3fa9c2d1/17 --replace -- -db"#
        );
        assert_eq!(read("1/2 db/").unwrap().follow_command("db"), None);
        assert_eq!(["", "1/2 db", "one db/offsite"].map(read), [None, None, None]);
    }
}
