//! A host writes and closes small files, so that their sizes commit in batches. Its worker restarts while a batch is in
//! flight, or another host recalls the files before one is due.

use super::crossing::{make, run_told};
use super::exchange::WRITES;
use super::{Failure, Outcome, Sim};
use crate::blocks::{SLOT_BYTES, fill};
use holdfast_client_core::{Call, Config, Reply};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::NewNode;
use std::time::Duration;

const ROUNDS: usize = 3;
const FILES: usize = 6;
/// Deadlines for the whole scenario, and for each call.
const OVER_BY: Duration = Duration::from_secs(30);
const ANSWERED_WITHIN: Duration = Duration::from_secs(8);
/// Longer than the write-back delay.
const BATCH_WITHIN_MS: usize = 1500;
const WRITER: usize = 0;

fn ask(sim: &mut Sim, host: usize, call: Call) -> Result<Reply, String> {
    let record = sim.record.calls.len();
    sim.call(host, 0, call);
    Ok(sim.answers(record..record + 1, ANSWERED_WITHIN)?.remove(0))
}

fn name(number: usize) -> FileName {
    FileName::new(format!("s{number}").as_bytes()).expect("a valid name")
}

fn write_file(sim: &mut Sim, parent: InodeId, name: FileName) -> Result<InodeId, String> {
    let (node, open) = (NewNode::File, Some(WRITES));
    let create = Call::Create { parent, name, node, mode: 0o644, umask: 0, uid: 0, gid: 0, exclusive: true, open };
    let Reply::Created { attributes, handle: Some(handle), .. } = ask(sim, WRITER, create)? else {
        return Err("a create returned no handle".into());
    };
    let data = fill(sim.record.calls.len() as u64 + 1, 0..1).into();
    ask(sim, WRITER, Call::write(handle, 0, data))?;
    ask(sim, WRITER, Call::Release { handle })?;
    Ok(attributes.inode)
}

fn run_round(sim: &mut Sim, round: usize, reader: usize) -> Result<(), String> {
    let Reply::Created { attributes, .. } = ask(sim, WRITER, make(InodeId::ROOT, name(round), NewNode::Directory))?
    else {
        return Err("no directory was made".into());
    };
    let files: Vec<InodeId> =
        (0..FILES).map(|n| write_file(sim, attributes.inode, name(n))).collect::<Result<_, _>>()?;
    if round > 0 {
        let before = sim.stats.size_batches;
        for _ in 0..BATCH_WITHIN_MS {
            if sim.stats.size_batches == before {
                sim.advance(Duration::from_millis(1))?;
            }
        }
        sim.forget_what_was_read(WRITER);
    }
    for inode in files {
        match ask(sim, reader, Call::GetAttributes { inode })? {
            Reply::Attributes(file) if file.size == SLOT_BYTES => {}
            other => return Err(format!("host {reader} sees {other:?} of a file with {SLOT_BYTES} bytes")),
        }
    }
    Ok(())
}

/// Runs the scenario with one or two hosts, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: a call failed or took too long, or a check has failed.
pub fn run_small_files(seed: u64, hosts: usize) -> Result<Outcome, Failure> {
    run_told(seed, OVER_BY, |sim| {
        // Without asynchronous operations, a mount beside another has only delegations, and batches no sizes.
        sim.clients[WRITER].tune = |config| Config { async_ops_max: 100, ..config };
        (0..hosts).try_for_each(|host| sim.come_to_stay(host))?;
        (0..ROUNDS).try_for_each(|round| run_round(sim, round, hosts - 1))
    })
}
