//! The roster and the tokens in the first host's directory, in the form of release 0.3.0.
//!
//! They are there only until the metadata service can take them: from `host create` to the first start, or until a
//! cluster of that release serves again. A process that changes the tokens or hands the files over holds
//! [`HostDir::lock_own`].

use crate::local::host_dir::{self, HostDir};
use crate::protocol::Failure;
use anyhow::Result;
use holdfast_rpc::ca;
use holdfast_wire::hosts::{ABSENT_AFTER, Permit, Reading, Roster};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Instant;

const ROSTER: &str = "roster.json";
const TOKENS: &str = "tokens";

pub fn exists(host_dir: &HostDir) -> bool {
    host_dir.own(ROSTER).exists()
}

/// The roster with its tokens.
pub fn read(host_dir: &HostDir) -> Result<Option<Roster>> {
    let Some(roster) = host_dir::read(&host_dir.own(ROSTER))? else { return Ok(None) };
    Ok(Some(Roster { tokens: tokens(host_dir)?, ..roster }))
}

/// Writes the roster without its tokens. Durable on return.
pub fn write(host_dir: &HostDir, roster: &Roster) -> Result<()> {
    host_dir::write(&host_dir.own(ROSTER), &Roster { tokens: BTreeMap::new(), ..roster.clone() })
}

pub fn remove(host_dir: &HostDir) -> Result<()> {
    revoke_tokens(host_dir)?;
    host_dir::remove(&host_dir.own(ROSTER))?;
    Ok(std::fs::File::open(host_dir.own(""))?.sync_all()?)
}

/// Adds a token, and drops those that have expired.
pub fn add_token(host_dir: &HostDir, id: u64, permit: Permit) -> Result<()> {
    for (old, _) in tokens(host_dir)?.into_iter().filter(|(_, old)| old.until < ca::wall_clock()) {
        host_dir::remove(&token_path(host_dir, old))?;
    }
    host_dir::write(&token_path(host_dir, id), &permit)
}

pub fn revoke_tokens(host_dir: &HostDir) -> Result<()> {
    host_dir::remove(&host_dir.own(TOKENS))
}

fn token_path(host_dir: &HostDir, id: u64) -> PathBuf {
    host_dir.own(TOKENS).join(format!("{id:x}.json"))
}

fn tokens(host_dir: &HostDir) -> Result<BTreeMap<u64, Permit>> {
    let mut all = BTreeMap::new();
    for path in host_dir::entries(&host_dir.own(TOKENS), |name| name.ends_with(".json")) {
        let id = path.file_stem().and_then(|stem| u64::from_str_radix(stem.to_str()?, 16).ok());
        all.extend(id.zip(host_dir::read::<Permit>(&path)?));
    }
    Ok(all)
}

/// Makes a change of the tokens if they are in this host's files.
pub fn change_if_present(host_dir: &HostDir, change: impl FnOnce() -> Result<()>) -> Result<Option<()>> {
    let _lock = host_dir.lock_own()?;
    exists(host_dir).then(change).transpose()
}

/// When each host of the file last called. For the replicated roster, the leader keeps this.
#[derive(Default)]
pub struct Presence {
    heard: BTreeMap<u64, Instant>,
}

impl Presence {
    /// Records a host's call.
    pub fn hear(&mut self, host: Option<u64>) {
        self.heard.extend(host.map(|id| (id, Instant::now())));
    }

    /// Reads the file, in the form in which the leader sends the replicated roster.
    pub fn read(&mut self, host_dir: &HostDir) -> Result<Reading> {
        let roster = read(host_dir)?.ok_or(Failure::OnlyFirst)?;
        let is_present = |id: &u64| self.heard.entry(*id).or_insert_with(Instant::now).elapsed() < ABSENT_AFTER;
        let present = roster.hosts.keys().copied().filter(is_present).collect();
        Ok(Reading { roster, present, has_duty: true, ..Reading::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_wire::shards::HeldShard;

    #[test]
    fn a_roster_of_an_earlier_release_has_one_shard_and_a_shared_credential() {
        let host = r#"{"secret":"a","metadata_address":"a:4100","storage_address":"a:4200","stage":"member","seat":1}"#;
        let text = format!(r#"{{"hosts":{{"1":{host}}},"seats":[1],"has_formed":false}}"#);
        let roster: Roster = serde_json::from_str(&text).expect("readable");
        assert_eq!((roster.last_shard, roster.never_shared), (HeldShard::default(), false));
        let written = serde_json::to_string(&roster).expect("written");
        assert!(written.contains(host.trim_end_matches('}')), "{written}");
    }
}
