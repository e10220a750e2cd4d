//! Tells a host where the metadata servers are, after so many hosts have moved that no quorum could record that.
//!
//! Only addresses in this host's files change. Each server keeps its id, its log and its vote, and proves its identity to
//! its peers. So a wrong address reaches nothing, and the cluster serves only once a majority has found each other.

use crate::caller;
use crate::local::host_dir::{HostDir, Record};
use crate::local::paths::host_command;
use crate::local::settings::with_machine;
use anyhow::{Result, ensure};
use holdfast_args::hosts::Host;
use holdfast_client::MetadataAddress;
use holdfast_rpc::{PeerIdentity, Role};
use holdfast_wire::hosts::machine_of;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use tokio::task::JoinSet;

/// The new address of each machine, by its former one. Neither has a port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Moves(BTreeMap<String, String>);

impl Moves {
    /// Those of `--moved`.
    pub fn given(pairs: &[(Host, Host)]) -> Result<Self> {
        let mut moves = BTreeMap::new();
        for (old, new) in pairs {
            ensure!(moves.insert(old.name().into(), new.name().into()).is_none(), "--moved has {} twice", old.name());
        }
        Ok(Self(moves))
    }

    /// Those that the record has last noted.
    pub fn recorded(record: &Record) -> Self {
        Self(record.former_addresses.iter().map(|(new, old)| (old.clone(), new.clone())).collect())
    }

    /// If only the network part of a machine's address has changed: the same change for all `others`, unless one of them
    /// was in another network.
    fn alike<'a>(old: &'a str, new: &str, others: impl Iterator<Item = &'a str>) -> Option<Self> {
        let octets = |name: &str| name.parse::<Ipv4Addr>().ok().map(|address| address.octets());
        let (from, to) = (octets(old)?, octets(new)?);
        let network = (1..4).find(|at| from[*at..] == to[*at..]).filter(|_| from != to)?;
        let moved = |name: &str| {
            let mut address = octets(name).filter(|address| address[..network] == from[..network])?;
            address[..network].copy_from_slice(&to[..network]);
            Some((name.to_owned(), Ipv4Addr::from(address).to_string()))
        };
        others.chain([old]).map(moved).collect::<Option<_>>().map(Self)
    }

    /// The former and the new name of the machine that this host's files call `name`. The files may already follow this
    /// list, or an earlier one with a mistake.
    fn of<'a>(&'a self, name: &str, record: &Record) -> Option<(&'a String, &'a String)> {
        let earlier = record.former_addresses.get(name).and_then(|old| self.0.get_key_value(old));
        earlier.filter(|(_, new)| *new == name).or_else(|| self.0.get_key_value(name)).or(earlier)
    }

    /// The new name of the machine with this `HOST:PORT`.
    pub fn target(&self, address: &str, record: &Record) -> Option<&str> {
        self.of(machine_of(address), record).map(|(_, new)| new.as_str())
    }

    /// Returns the servers at their new addresses, and notes the former ones in the record. `own` is the address that
    /// this host's own storage node had.
    pub fn apply(&self, record: &mut Record, servers: &[MetadataAddress], own: Option<&str>) -> Vec<MetadataAddress> {
        let moved = |address: &str| match self.target(address, record) {
            Some(name) => with_machine(address, name),
            None => address.to_owned(),
        };
        let new =
            servers.iter().map(|server| MetadataAddress { id: server.id, address: moved(&server.address) }).collect();
        let registrar = moved(&record.registrar);
        let addresses =
            servers.iter().map(|server| server.address.as_str()).chain(own).chain([record.registrar.as_str()]);
        let pairs = addresses.filter_map(|address| self.of(machine_of(address), record));
        record.former_addresses = pairs.map(|(old, new)| (new.clone(), old.clone())).collect();
        record.registrar = registrar;
        new
    }

    /// The command that makes these moves on a host.
    pub fn command(&self, host_dir: &HostDir) -> String {
        let pairs: Vec<String> = self.0.iter().map(|(old, new)| format!("{old}={new}")).collect();
        let list = holdfast_types::escape::quote(&pairs.join(","));
        host_command(host_dir.path(), &format!("update --moved {list}"))
    }
}

/// What to say when no voter answers. `own` is this host's former and new `HOST:PORT`.
pub fn advice(host_dir: &HostDir, own: Option<(&str, &str)>) -> Result<String> {
    let servers = host_dir.cluster_file()?.metadata;
    let unknown = servers.iter().map(|server| (machine_of(&server.address), "NEW"));
    let all = unknown.chain(own.map(|(old, new)| (machine_of(old), machine_of(new))));
    let command = Moves(all.map(|(old, new)| (old.into(), new.into())).collect()).command(host_dir);
    Ok(format!("If most voters have moved, put in their addresses for NEW, and run this on every host: {command}"))
}

/// Presumes that the whole cluster has moved with this host, if no other metadata server answers where it was. `old` and
/// `new` are this host's `HOST:PORT`.
pub async fn presume(host_dir: &HostDir, record: &Record, old: &str, new: &str) -> Result<Option<Moves>> {
    let file = host_dir.cluster_file()?;
    let others = || file.metadata.iter().filter(|server| Some(server.id) != record.metadata);
    let names = others().map(|server| machine_of(&server.address));
    let Some(moves) = Moves::alike(machine_of(old), machine_of(new), names) else { return Ok(None) };
    let mut probes = JoinSet::new();
    for MetadataAddress { id, address } in others().cloned() {
        let identity = caller::identity(&file)?;
        probes
            .spawn(async move { caller::answers(identity, PeerIdentity { role: Role::Metadata, id }, &address).await });
    }
    let answers = probes.join_all().await;
    Ok((!answers.is_empty() && !answers.contains(&true)).then_some(moves))
}

/// The metadata servers with the addresses that the cluster lists, where only those answer. `None` if that changes
/// nothing. This host may have been given a wrong address, or none for a voter that has moved.
pub async fn corrected(host_dir: &HostDir, listed: &BTreeMap<u64, String>) -> Result<Option<Vec<MetadataAddress>>> {
    let file = host_dir.cluster_file()?;
    let mut servers = file.metadata.clone();
    for server in &mut servers {
        let Some(address) = listed.get(&server.id).filter(|address| **address != server.address) else { continue };
        let who = PeerIdentity { role: Role::Metadata, id: server.id };
        let answers = async |at: &str| anyhow::Ok(caller::answers(caller::identity(&file)?, who, at).await);
        // The operator may have chosen another address of a server that is just starting.
        if !answers(&server.address).await? && answers(address).await? && !answers(&server.address).await? {
            server.address.clone_from(address);
        }
    }
    Ok((servers != file.metadata).then_some(servers))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moves(list: &str) -> Moves {
        Moves(
            list.split(',')
                .filter_map(|pair| pair.split_once('='))
                .map(|(old, new)| (old.into(), new.into()))
                .collect(),
        )
    }

    #[test]
    fn the_others_are_presumed_to_have_moved_only_with_a_whole_network() {
        let alike = |new, other| Moves::alike("10.9.0.1", new, std::iter::once(other));
        assert_eq!(alike("10.8.0.1", "10.9.4.2"), Some(moves("10.9.0.1=10.8.0.1,10.9.4.2=10.8.4.2")));
        assert_eq!(alike("192.168.5.1", "10.9.0.2"), Some(moves("10.9.0.1=192.168.5.1,10.9.0.2=192.168.5.2")));
        for (new, other) in
            [("10.9.0.11", "10.9.0.2"), ("10.9.0.1", "10.9.0.2"), ("10.8.0.1", "10.7.0.2"), ("10.8.0.1", "b")]
        {
            assert_eq!(alike(new, other), None, "{new} beside {other}");
        }
    }

    #[test]
    fn a_list_can_be_repeated_and_corrected_even_if_hosts_exchange_addresses() {
        let mut record = Record { registrar: "a:4300".into(), ..Record::default() };
        let mut servers: Vec<MetadataAddress> =
            (1..).zip(["a", "b", "c"]).map(|(id, at)| MetadataAddress { id, address: format!("{at}:4100") }).collect();
        for (list, expected) in [
            ("a=b,b=a,c=wrong", "b:4100 a:4100 wrong:4100 b:4300"),
            ("a=b,b=a,c=wrong", "b:4100 a:4100 wrong:4100 b:4300"),
            ("a=b,b=a,c=d", "b:4100 a:4100 d:4100 b:4300"),
            ("d=c,unknown=x", "b:4100 a:4100 c:4100 b:4300"),
        ] {
            servers = moves(list).apply(&mut record, &servers, None);
            let all: Vec<&str> = servers.iter().map(|server| &*server.address).chain([&*record.registrar]).collect();
            assert_eq!(all.join(" "), expected, "after {list}");
        }
    }
}
