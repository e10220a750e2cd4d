//! Hosts that create in one directory or append to one log at once, so that they take turns: under random faults, and
//! in a scenario without faults that counts the cost and the fairness.

use super::crossing::{make, run_told};
use super::timing::{call, mount};
use super::turns::open_log;
use super::{Failure, Outcome, Sim, judged};
use crate::appends::record;
use crate::script::APART;
use crate::setup::Setup;
use holdfast_client_core::{Call, Config, Reply};
use holdfast_types::{FileName, InjectedBug, InodeId};
use holdfast_wire::namespace::{NewNode, SetAttributes};
use std::time::Duration;

const HOSTS: usize = 3;
/// Deadline for the scenario.
const OVER_BY: Duration = Duration::from_secs(20);
/// How long the hosts are busy, and the time that each takes between two calls.
const BUSY: Duration = Duration::from_millis(1_000);
const THINK: Duration = Duration::from_micros(500);
/// One call in this many changes the log's owner, which must not wait behind the turns.
const CHANGE_ONE_IN: u64 = 200;
/// The fewest calls for each mutation. Without turns, an append takes two mutations, and a create one.
const CALLS_PER_MUTATION_MIN: u64 = 4;
/// The longest that a call may take: the other hosts' turns, each up to a tick too long, and the hand-overs.
const WAIT_MAX: Duration = Duration::from_millis(400);

/// As [`super::run`], with rushes.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_rushes(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    let usual = Setup::random(seed, bug);
    let setup = Setup {
        rushes: true,
        clients: HOSTS,
        slots: 1 + usize::from(seed.is_multiple_of(3)),
        calls: 5_000,
        hostile: usual.hostile / 2,
        leave_one_in: 5 * usual.leave_one_in,
        away_ms_max: usual.away_ms_max.min(1_000),
        visit_one_in: None,
        ..usual
    };
    judged(Sim::new(seed, setup, keep), |sim| {
        sim.begin_all();
        sim.run_to_the_end()
    })
}

/// Lets each host make one call after another. `next` gets the host and the number of the call's record.
fn keep_busy(sim: &mut Sim, what: &str, next: impl Fn(usize, u64) -> Call) -> Result<(), String> {
    let (first, mutations, begun) = (sim.record.calls.len(), sim.record.mutations.len(), sim.world.now());
    let mut newest = [None::<usize>; HOSTS];
    while sim.world.now().since(begun) < BUSY {
        for (host, newest) in newest.iter_mut().enumerate() {
            match newest.map(|call| &sim.record.calls[call]).filter(|call| call.returned.is_none()) {
                Some(call) if sim.world.now().since(call.invoked_at) > WAIT_MAX => {
                    return Err(format!("{what}: host {host} has waited for over {WAIT_MAX:?}"));
                }
                Some(_) => {}
                None => {
                    let number = *newest.insert(sim.record.calls.len());
                    sim.call(host, APART, next(host, number as u64));
                }
            }
        }
        sim.advance(THINK)?;
    }
    let calls = sim.answers(first..sim.record.calls.len(), WAIT_MAX)?.len();
    let mutations = (sim.record.mutations.len() - mutations) as u64;
    let of_host = |host| sim.record.calls[first..].iter().filter(|call| call.client == host).count();
    let shares: Vec<usize> = (0..HOSTS).map(of_host).collect();
    if mutations * CALLS_PER_MUTATION_MIN > calls as u64 || shares.iter().any(|share| share * HOSTS * 2 < calls) {
        return Err(format!("{what}: the hosts made {shares:?} calls with {mutations} mutations"));
    }
    Ok(())
}

/// Runs the scenario without faults, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: the calls took too many mutations, a host got too few or waited too long, or a check has failed.
pub fn run_busy_hosts(seed: u64) -> Result<Outcome, Failure> {
    run_told(seed, OVER_BY, |sim| {
        for host in 0..HOSTS {
            // Without a journal, the simulator kills no worker.
            sim.clients[host].tune = |config| Config {
                async_ops_max: 1_000,
                metadata_cache_entries: 10_000,
                keeps_journal: false,
                ..config
            };
            mount(sim, host)?;
        }
        let handles = open_log(sim, HOSTS)?;
        let inode = sim.logs.ready[0];
        keep_busy(sim, "appends", |host, number| match number.is_multiple_of(CHANGE_ONE_IN) {
            true => Call::SetAttributes {
                inode,
                set: SetAttributes { uid: Some(number as u32), ..SetAttributes::default() },
            },
            false => Call::write(handles[host], 0, record(number + 1, 16)),
        })?;
        let name = |number: u64| FileName::new(format!("f{number}").as_bytes()).expect("a valid name");
        let [Reply::Created { ref attributes, .. }] =
            call(sim, 0, make(InodeId::ROOT, name(0), NewNode::Directory))?[..]
        else {
            return Err("no directory was made".into());
        };
        keep_busy(sim, "creates", |_, number| make(attributes.inode, name(number), NewNode::Fifo))
    })
}
