//! A directed scenario: one host rewrites a file again and again, and another reads it through its disk cache, each time in a
//! new mount.
//!
//! Each block contains its own CRC, so all of them have the same one, and only the stamps can tell an old block from a new one.

use super::copies::{ask, make, read};
use super::crossing::run_told_with;
use super::{Failure, Outcome, Sim};
use crate::script::State;
use holdfast_client_core::{Call, Config};
use holdfast_types::checksum::crc32;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{InjectedBug, InodeId};
use std::time::Duration;

/// Deadline for the scenario.
const OVER_BY: Duration = Duration::from_secs(40);
const WRITER: usize = 0;
const READER: usize = 1;
const BLOCK: usize = BLOCK_BYTES as usize;
/// Several requests' worth.
const BLOCKS: usize = 96;
const ROUNDS: u64 = 5;

fn draw_blocks(sim: &mut Sim, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count * BLOCK];
    for block in bytes.chunks_mut(BLOCK) {
        let (body, sum) = block.split_at_mut(BLOCK - 4);
        sim.prng.fill(body);
        sum.copy_from_slice(&crc32(body).to_le_bytes());
    }
    bytes
}

/// Reads the file in a new mount: first its end, whose fill the rest then meets.
fn expect(sim: &mut Sim, inode: InodeId, content: &[u8]) -> Result<(), String> {
    sim.come_to_stay(READER)?;
    for offset in [content.len() - BLOCK, 0] {
        if read(sim, READER, inode, offset as u64)? != content[offset..] {
            return Err(format!("a read from byte {offset} has returned outdated or wrong bytes"));
        }
    }
    sim.unmount(READER);
    sim.until_state(READER, State::Away)
}

/// Runs the scenario, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: a read was wrong, the cache has answered none, or a check has failed.
pub fn run_cached_reads(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    run_told_with(seed, bug, OVER_BY, |sim| {
        sim.clients[READER].tune = |config| Config { has_disk_cache: true, ..config };
        sim.come_to_stay(WRITER)?;
        let (file, handle) = make(sim, WRITER, "model", 0)?;
        let inode = file.inode;
        let mut content = vec![0; BLOCKS * BLOCK];
        for round in 0..ROUNDS {
            let count = if round == 0 { BLOCKS } else { sim.prng.between(1, BLOCKS as u64) as usize };
            let data = draw_blocks(sim, count);
            content[..data.len()].copy_from_slice(&data);
            ask(sim, WRITER, Call::write(handle, 0, data.into()))?;
            ask(sim, WRITER, Call::Fsync { inode, handle: None, data_only: true })?;
            expect(sim, inode, &content)?;
            expect(sim, inode, &content)?;
        }
        ask(sim, WRITER, Call::Release { handle })?;
        ask(sim, WRITER, Call::Unlink { parent: InodeId::ROOT, name: file.name })?;
        if sim.stats.cache_hits < ROUNDS {
            Err(format!("only {} reads were hits", sim.stats.cache_hits))
        } else {
            Ok(())
        }
    })
}
