//! Rate limits: an operator who changes them among the faults, and a scenario without faults that measures them.

use super::crossing::{make, run_told};
use super::timing::{call, mount};
use super::turns::open_log;
use super::{Failure, Outcome, Sim, judged};
use crate::VOLUME;
use crate::appends::record;
use crate::script::APART;
use crate::setup::Setup;
use crate::snapshots::hands::Hands;
use holdfast_client_core::{Call, Config, Reply};
use holdfast_types::prng::Prng;
use holdfast_types::{FileName, InjectedBug, InodeId, ShardId};
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::namespace::NewNode;
use holdfast_wire::rates::{Rates, Resource};
use holdfast_wire::volume::VolumeFacts;
use std::time::Duration;

const HOSTS: usize = 3;
/// Deadline for the scenario.
const OVER_BY: Duration = Duration::from_secs(70);
/// A limit must hold within a fifth over this time.
const WINDOW: Duration = Duration::from_secs(10);
/// Every mount learns of a change within this time.
const IN_FORCE: Duration = Duration::from_secs(4);
/// The time that a host takes between two calls.
const THINK: Duration = Duration::from_millis(1);

/// Limits that the clients' usual calls run into, or none.
pub(crate) fn draw_rates(prng: &mut Prng) -> Rates {
    let mut rates = Rates::default().with_burst(Duration::from_millis(*prng.pick(&[0, 1_000])));
    for resource in Resource::ALL {
        let low = if resource.is_bytes() { 64 << 10 } else { 20 };
        rates = rates.with(resource, *prng.pick(&[None, Some(low), Some(8 * low)]));
    }
    rates
}

/// The request that gives a volume these limits.
pub(crate) fn limit(facts: VolumeFacts, rates: Rates) -> Request {
    let VolumeFacts { record, labels_version: version, mut labels } = facts;
    rates.write(&mut labels);
    Request::LabelVolume { volume: record.id, version, labels }
}

async fn change_limits(mut hands: Hands) -> Result<(), String> {
    while !hands.album().is_closing {
        // The volume does not exist until the pool is formed.
        if let Ok(facts) = hands.describe(VOLUME).await {
            let rates = draw_rates(&mut hands.prng);
            hands.command(limit(facts, rates)).await?;
        }
        hands.sleep(1_000, 15_000).await;
    }
    Ok(())
}

/// As [`super::run`], with snapshots, and with rate limits that come, change and go.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_with_rates(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    judged(Sim::new(seed, Setup::random(seed, bug), keep), |sim| {
        sim.begin_snapshots();
        sim.spawn(change_limits);
        sim.begin_all();
        sim.run_to_the_end()
    })
}

fn set_limit(sim: &mut Sim, resource: Resource, per_second: u64) -> Result<(), String> {
    let Response::VolumeFacts(mut facts) =
        sim.ask_now(ShardId::CLUSTER, Request::DescribeVolume { name: VOLUME.into() })?
    else {
        return Err("the volume has no labels".into());
    };
    sim.ask_now(ShardId::CLUSTER, limit(facts.remove(0), Rates::default().with(resource, Some(per_second))))?;
    sim.advance(IN_FORCE)
}

/// Lets each host make one call after another. They must make `per_second` together, and each a fair share.
fn measure(sim: &mut Sim, what: &str, per_second: u64, next: impl Fn(usize, u64) -> Call) -> Result<(), String> {
    let (first, begun) = (sim.record.calls.len(), sim.world.now());
    let mut newest = [None::<usize>; HOSTS];
    while sim.world.now().since(begun) < WINDOW {
        for (host, newest) in newest.iter_mut().enumerate() {
            if newest.is_none_or(|call| sim.record.calls[call].returned.is_some()) {
                let number = *newest.insert(sim.record.calls.len());
                sim.call(host, APART, next(host, number as u64));
            }
        }
        sim.advance(THINK)?;
    }
    let calls = sim.answers(first..sim.record.calls.len(), Duration::from_secs(1))?.len() as u64;
    let of_host = |host| sim.record.calls[first..].iter().filter(|call| call.client == host).count() as u64;
    let shares: Vec<u64> = (0..HOSTS).map(of_host).collect();
    let due = per_second * WINDOW.as_secs();
    if calls.abs_diff(due) > due / 5 || shares.iter().any(|share| share * HOSTS as u64 * 2 < calls) {
        return Err(format!("{what}: the hosts made {shares:?} calls, and the limit allows {due}"));
    }
    Ok(())
}

/// Three hosts append to one log and create in one directory under limits, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: the hosts together missed a limit by more than a fifth, one got too little, or a check has failed.
pub fn run_limited_hosts(seed: u64) -> Result<Outcome, Failure> {
    run_told(seed, OVER_BY, |sim| {
        sim.hire_operator();
        for host in 0..HOSTS {
            // Without a journal, the simulator kills no worker.
            sim.clients[host].tune = |config| Config { async_ops_max: 1_000, keeps_journal: false, ..config };
            mount(sim, host)?;
        }
        let handles = open_log(sim, HOSTS)?;
        let append = |host: usize, number: u64| {
            let data = record(number + 1, 16);
            Call::write(handles[host], 0, data)
        };
        for per_second in [20, 60] {
            set_limit(sim, Resource::Requests, per_second)?;
            measure(sim, "appends", per_second, append)?;
        }
        let name = |number: u64| FileName::new(format!("f{number}").as_bytes()).expect("a valid name");
        let [Reply::Created { ref attributes, .. }] =
            call(sim, 0, make(InodeId::ROOT, name(0), NewNode::Directory))?[..]
        else {
            return Err("no directory was made".into());
        };
        set_limit(sim, Resource::Changes, 30)?;
        measure(sim, "creates", 30, |_, number| make(attributes.inode, name(number), NewNode::Fifo))
    })
}
