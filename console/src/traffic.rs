//! Samples the servers' totals, and keeps an hour of throughput and latency in memory.
//!
//! * A rate is the difference between two consecutive reports of one server, over that server's own clock.
//! * What no server reported is `None`, never 0. A sample says how many servers it covers.

use holdfast_admin::common::ask_map;
use holdfast_client::{Cluster, Member};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::traffic::{Tally, Traffic};
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

const INTERVAL: Duration = Duration::from_secs(2);
/// A server may be asked twice within one interval.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(900);
/// One hour, in about 400 kB.
const SAMPLES_MAX: usize = 1800;
/// How often the list of servers is fetched. Servers rarely join or leave.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(15);

/// The cluster's traffic during one interval.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
struct Sample {
    /// Unix time of the interval's end.
    at_ms: u64,
    reads: Option<Rate>,
    writes: Option<Rate>,
    metadata: Option<Rate>,
    /// Bytes per second that are copied between storage nodes.
    copied: Option<u64>,
    /// How many servers the figures cover, and how many were asked.
    servers: (usize, usize),
}

/// One kind of request during one interval.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
struct Rate {
    /// Per second.
    bytes: u64,
    /// Per second.
    requests: f32,
    /// The median latency; `None` without requests.
    p50_us: Option<u32>,
    p99_us: Option<u32>,
}

/// The recent samples, oldest first.
#[derive(Clone, Default)]
pub struct History(Arc<Mutex<VecDeque<Sample>>>);

/// The answer to a page.
#[derive(Serialize)]
pub struct Window {
    now_ms: u64,
    interval_ms: u64,
    samples: Vec<Sample>,
}

impl History {
    /// The samples of the last `seconds`.
    pub fn window(&self, seconds: u32) -> Window {
        let now_ms = now_ms();
        let samples = self.0.lock();
        let recent = samples.iter().filter(|sample| sample.at_ms + u64::from(seconds) * 1000 >= now_ms);
        Window { now_ms, interval_ms: INTERVAL.as_millis() as u64, samples: recent.cloned().collect() }
    }

    /// Takes samples until the future is dropped. Without a leader it goes on with the servers that it knows.
    pub async fn record(self, cluster: Cluster) {
        let (found, members) = watch::channel(Vec::new());
        tokio::join!(find_members(&cluster, found), self.sample(&cluster, members));
    }

    async fn sample(&self, cluster: &Cluster, mut members: watch::Receiver<Vec<Member>>) {
        // The sender lives as long as this future.
        let _ = members.changed().await;
        let mut ticks = tokio::time::interval_at(Instant::now() + INTERVAL, INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let first = members.borrow().clone();
        let mut before = ask_all(cluster, &first).await;
        loop {
            ticks.tick().await;
            let members = members.borrow().clone();
            let now = ask_all(cluster, &members).await;
            let sample = Sample { at_ms: now_ms(), ..Sample::between(&before, &now, members.len()) };
            before = now;
            let mut samples = self.0.lock();
            if samples.len() == SAMPLES_MAX {
                samples.pop_front();
            }
            samples.push_back(sample);
        }
    }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Server {
    Metadata(u64),
    Storage(u64),
}

impl Server {
    fn of(member: &Member) -> Self {
        match member {
            Member::Metadata(id) => Self::Metadata(id.0),
            Member::Storage(id, _) => Self::Storage(id.0),
        }
    }
}

type Reports = BTreeMap<Server, Traffic>;

async fn find_members(cluster: &Cluster, found: watch::Sender<Vec<Member>>) {
    loop {
        // Until the pool is formed, storage nodes are still joining.
        let mut is_formed = false;
        if let Ok(map) = ask_map(cluster).await {
            is_formed = !map.views.is_empty() && !map.servers.is_empty();
            cluster.learn(&map.servers);
            let storage = map.nodes.into_values().map(|node| Member::Storage(node.id, node.address));
            found.send_replace(map.servers.into_keys().map(Member::Metadata).chain(storage).collect());
        }
        tokio::time::sleep(if is_formed { MEMBERS_INTERVAL } else { INTERVAL }).await;
    }
}

async fn ask_all(cluster: &Cluster, members: &[Member]) -> Reports {
    let asked = members.iter().map(|member| {
        let server = Server::of(member);
        let cluster = cluster.clone();
        let member = member.clone();
        async move { Some((server, ask(&cluster, &member).await?)) }
    });
    JoinSet::from_iter(asked).join_all().await.into_iter().flatten().collect()
}

async fn ask(cluster: &Cluster, member: &Member) -> Option<Traffic> {
    let answer = match member {
        Member::Metadata(id) => cluster.ask_server(*id, AdminRequest::Traffic, ANSWER_TIMEOUT).await,
        Member::Storage(id, at) => cluster.ask_storage(*id, at, AdminRequest::Traffic, ANSWER_TIMEOUT).await,
    };
    let AdminAnswer::Traffic(traffic) = answer? else { return None };
    Some(*traffic)
}

/// Two reports of one process, and the seconds between them.
struct Step<'a> {
    before: &'a Traffic,
    now: &'a Traffic,
    seconds: f64,
}

impl Sample {
    /// Leaves out a server that has only one of the two reports, or has restarted between them.
    fn between(before: &Reports, now: &Reports, asked: usize) -> Self {
        let mut metadata = Vec::new();
        let mut storage = Vec::new();
        for (server, now) in now {
            let Some(before) = before.get(server).filter(|before| before.uptime_us < now.uptime_us) else { continue };
            let step = Step { before, now, seconds: (now.uptime_us - before.uptime_us) as f64 / 1e6 };
            match server {
                Server::Metadata(_) => metadata.push(step),
                Server::Storage(_) => storage.push(step),
            }
        }
        let copied =
            |step: &Step<'_>| step.now.copied_bytes.saturating_sub(step.before.copied_bytes) as f64 / step.seconds;
        Self {
            at_ms: 0,
            reads: Rate::of(&storage, |traffic| &traffic.reads),
            writes: Rate::of(&storage, |traffic| &traffic.writes),
            metadata: Rate::of(&metadata, |traffic| &traffic.metadata),
            copied: (!storage.is_empty()).then(|| storage.iter().map(copied).sum::<f64>() as u64),
            servers: (metadata.len() + storage.len(), asked),
        }
    }
}

impl Rate {
    /// Adds up the servers' rates, and takes the percentiles of their merged histograms. `None` without a server.
    fn of(steps: &[Step<'_>], tally: fn(&Traffic) -> &Tally) -> Option<Self> {
        let mut bytes = 0.0;
        let mut requests = 0.0;
        let mut latencies = BTreeMap::<u32, u64>::new();
        for step in steps {
            let before = tally(step.before);
            let now = tally(step.now);
            bytes += now.bytes.saturating_sub(before.bytes) as f64 / step.seconds;
            let earlier: BTreeMap<u32, u64> = before.latencies.iter().copied().collect();
            for (bound, count) in &now.latencies {
                let new = count.saturating_sub(earlier.get(bound).copied().unwrap_or(0));
                requests += new as f64 / step.seconds;
                *latencies.entry(*bound).or_default() += new;
            }
        }
        let p50_us = percentile(&latencies, 50);
        let p99_us = percentile(&latencies, 99);
        (!steps.is_empty()).then_some(Self { bytes: bytes as u64, requests: requests as f32, p50_us, p99_us })
    }
}

/// The lowest bound at or below which `percent` of the requests lie.
fn percentile(latencies: &BTreeMap<u32, u64>, percent: u64) -> Option<u32> {
    let rank = (latencies.values().sum::<u64>() * percent).div_ceil(100).max(1);
    let mut seen = 0;
    latencies.iter().find_map(|(bound, count)| {
        seen += count;
        (seen >= rank).then_some(*bound)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64, seconds: u64, bytes: u64, latencies: &[(u32, u64)]) -> (Server, Traffic) {
        let writes = Tally { bytes, latencies: latencies.to_vec() };
        let traffic = Traffic { uptime_us: seconds * 1_000_000, writes, copied_bytes: bytes / 2, ..Traffic::default() };
        (Server::Storage(id), traffic)
    }

    #[test]
    fn rates_add_up_and_percentiles_cover_only_the_interval() {
        let before = [node(1, 10, 1000, &[(100, 5), (9000, 500)]), node(2, 50, 0, &[])].into();
        let now = [node(1, 12, 1400, &[(100, 101), (9000, 500)]), node(2, 54, 400, &[(700, 4)])].into();
        let sample = Sample::between(&before, &now, 2);
        assert_eq!(sample.writes, Some(Rate { bytes: 300, requests: 49.0, p50_us: Some(100), p99_us: Some(700) }));
        assert_eq!((sample.reads, sample.copied, sample.servers), (Some(Rate::default()), Some(150), (2, 2)));
    }

    #[test]
    fn a_silent_new_or_restarted_server_is_unknown_and_not_idle() {
        let before = [node(1, 10, 1000, &[]), node(2, 10, 1000, &[])].into();
        let now = [node(2, 1, 5000, &[]), node(3, 10, 1000, &[])].into();
        assert_eq!(Sample::between(&before, &now, 3), Sample { servers: (0, 3), ..Sample::default() });
    }
}
