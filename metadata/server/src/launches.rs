//! Remembers how each server was started, for the remedies of `holdfast status`.
//!
//! A server tells the metadata servers that it is connected to, and they tell each other. Each keeps its list in a
//! file, so that it answers without a quorum, and about servers that have been down since before its own start.

use crate::node::Node;
use bytes::Bytes;
use holdfast_rpc::Peer;
use holdfast_types::ServerId;
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::authority::Holder;
use holdfast_wire::codec;
use holdfast_wire::control::ControlMessage;
use holdfast_wire::kind::Kind;
use holdfast_wire::launch::Launched;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// The file's name in the data directory.
const NAME: &str = "LAUNCHES";
/// The pause between rounds after a change. It then doubles, up to one of the next two.
const PAUSE: Duration = Duration::from_millis(100);
const PAUSE_IDLE: Duration = Duration::from_secs(10);
const PAUSE_LEADERLESS: Duration = Duration::from_millis(500);
const DEADLINE: Duration = Duration::from_secs(1);
/// With launches of the greatest length, so many fit into a message.
const LAUNCHES_PER_MESSAGE: usize = 256;

/// The newest known launch of each server.
#[derive(Debug, Default)]
struct List {
    known: BTreeMap<Holder, Launched>,
    /// Counts the changes.
    revision: u64,
}

impl List {
    /// Takes a launch from the server `from`. A server's own word counts even if its clock has gone back.
    fn hear(&mut self, from: Holder, mut heard: Launched) {
        let is_own = from == heard.server;
        let is_passed_on = matches!(from, Holder::Metadata(_)) && heard.server.is_server();
        if !(is_own || is_passed_on) || !heard.launch.is_printable() {
            return;
        }
        if let Some(known) = self.known.get(&heard.server) {
            let is_later = heard.stamp > known.stamp;
            if !is_later && (!is_own || heard.launch == known.launch) {
                return;
            }
            heard.stamp = heard.stamp.max(known.stamp.saturating_add(1));
        }
        self.known.insert(heard.server, heard);
        self.revision += 1;
    }
}

/// This server's list, and its file.
pub(crate) struct Launches {
    list: Mutex<List>,
    path: PathBuf,
    news: Notify,
}

impl Launches {
    /// Reads the file, and adds this server's own launch. A damaged file counts as empty.
    pub fn open(data: &Path, own: Option<Launched>) -> Arc<Self> {
        let path = data.join(NAME);
        let saved: Vec<Launched> =
            std::fs::read(&path).ok().and_then(|bytes| codec::decode(&bytes).ok()).unwrap_or_default();
        let mut list = List::default();
        for launched in saved.into_iter().chain(own) {
            list.hear(launched.server, launched);
        }
        Arc::new(Self { list: Mutex::new(list), path, news: Notify::new() })
    }

    /// Takes a report.
    pub fn hear(&self, from: Holder, launches: Vec<Launched>) {
        let mut list = self.list.lock();
        let before = list.revision;
        for launched in launches {
            list.hear(from, launched);
        }
        if list.revision != before {
            self.news.notify_one();
        }
    }

    /// The known launches of these servers.
    pub fn of(&self, servers: &[Holder]) -> Vec<Launched> {
        let list = self.list.lock();
        servers.iter().take(LAUNCHES_PER_MESSAGE).filter_map(|server| list.known.get(server).cloned()).collect()
    }

    /// Saves each change and passes it on to the other metadata servers, until it is aborted.
    pub async fn run(self: Arc<Self>, node: Weak<Node>) {
        let mut saved = 0;
        let mut told: BTreeMap<ServerId, u64> = BTreeMap::new();
        let mut pause = PAUSE;
        while let Some((leader, members)) = node.upgrade().map(|node| (node.leader(), node.members())) {
            let revision = self.list.lock().revision;
            // A process that the cluster refuses never has a leader. It must leave no trace, here or elsewhere.
            let is_admitted = leader.is_some();
            if is_admitted && saved < revision && self.save().await {
                saved = revision;
            }
            for (id, peer) in members.into_iter().filter(|_| is_admitted) {
                if told.get(&id).is_none_or(|told| *told < revision) && self.tell(&peer).await {
                    told.insert(id, revision);
                }
            }
            tokio::time::sleep(PAUSE).await;
            let has_news = tokio::time::timeout(pause, self.news.notified()).await.is_ok();
            let longest = if is_admitted { PAUSE_IDLE } else { PAUSE_LEADERLESS };
            pause = if has_news { PAUSE } else { longest.min(pause * 2) };
        }
    }

    fn all(&self) -> Vec<Launched> {
        self.list.lock().known.values().cloned().collect()
    }

    /// Returns whether the file is written. Other code reports a disk that is full or has failed.
    async fn save(&self) -> bool {
        let path = self.path.clone();
        let content = codec::encode(&self.all());
        matches!(tokio::task::spawn_blocking(move || holdfast_durable::replace(&path, &content)).await, Ok(Ok(())))
    }

    /// Returns whether the server has taken the whole list.
    async fn tell(&self, server: &Peer) -> bool {
        if server.build().is_none() {
            return false;
        }
        for launches in self.all().chunks(LAUNCHES_PER_MESSAGE) {
            let message = AdminRequest::ReportLaunches(launches.to_vec()).encode();
            let response = server.call(Kind::Admin as u16, message, Bytes::new(), DEADLINE).await;
            if !response.is_ok_and(|response| matches!(AdminAnswer::decode(&response.message), Ok(AdminAnswer::Noted)))
            {
                return false;
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::NodeId;
    use holdfast_wire::launch::Launch;

    const NODE: Holder = Holder::Storage(NodeId(3));
    const PEER: Holder = Holder::Metadata(ServerId(2));

    fn unit(name: &str, stamp: u64) -> Launched {
        Launched { server: NODE, launch: Launch::Unit { name: name.into(), is_users: false }, stamp }
    }

    #[test]
    fn a_server_overrules_what_others_have_heard_of_it() {
        let mut list = List::default();
        list.hear(PEER, unit("first", 100));
        list.hear(PEER, unit("older", 99));
        assert_eq!(list.known[&NODE], unit("first", 100));
        list.hear(NODE, unit("with a slow clock", 5));
        list.hear(PEER, unit("first", 100));
        assert_eq!(list.known[&NODE], unit("with a slow clock", 101));
        let revision = list.revision;
        list.hear(NODE, unit("with a slow clock", 5));
        assert_eq!(list.revision, revision, "a repetition is no change");
    }

    #[test]
    fn a_node_speaks_only_for_itself_and_only_in_printable_text() {
        let mut list = List::default();
        list.hear(Holder::Storage(NodeId(4)), unit("of another node", 1));
        list.hear(NODE, unit("two\nlines", 1));
        list.hear(NODE, unit(&"x".repeat(10_000), 1));
        assert!(list.known.is_empty(), "{list:?}");
    }
}
