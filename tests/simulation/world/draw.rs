//! Random arguments for the calls of the client workload.

use super::blocks::{REGION, SLOT_BYTES, SLOTS, offset_of};
use bytes::Bytes;
use holdfast_client_core::{Call, HandleId, ZeroMode};
use holdfast_types::InodeId;
use holdfast_types::prng::Prng;
use holdfast_wire::namespace::{ONLY_CLEARS_SET_IDS, SetAttributes, XattrMode};
use holdfast_wire::open::{OPEN_XATTR, OpenRule};

const XATTRS: [&str; 3] = ["user.a", "user.b", "user.c"];

/// Picks a run of slots: usually short, sometimes longer than a journal record can carry.
pub(super) fn run(prng: &mut Prng) -> std::ops::Range<u64> {
    let length = if prng.chance(1, 12) { prng.between(22, 30) } else { prng.between(1, 4) };
    let first = prng.below(REGION - length + 1);
    let first = if prng.chance(1, 3) { first + REGION } else { first };
    first..first + length
}

pub(super) fn attributes(prng: &mut Prng, number: u64) -> SetAttributes {
    let mode = prng.chance(1, 2).then(|| prng.below(0o1000) as u16);
    let mode = mode.map(|mode| if number.is_multiple_of(8) { mode | ONLY_CLEARS_SET_IDS } else { mode });
    SetAttributes { mode, gid: Some(number as u32), ..SetAttributes::default() }
}

pub(super) fn truncation(prng: &mut Prng) -> SetAttributes {
    let slot = if prng.chance(1, 3) { 0 } else { prng.below(SLOTS) };
    SetAttributes { size: Some(offset_of(slot)), ..SetAttributes::default() }
}

pub(super) fn xattr(prng: &mut Prng, inode: InodeId, number: u64) -> Call {
    let name = Bytes::from(*prng.pick(&XATTRS));
    let mode = *prng.pick(&[XattrMode::Set, XattrMode::Create, XattrMode::Replace]);
    match prng.below(7) {
        6 => {
            let rule = *prng.pick(&OpenRule::NAMES);
            let name = Bytes::from_static(OPEN_XATTR);
            // Set no open policy on the root, or most files would inherit it and be restricted to one host.
            match inode {
                InodeId::ROOT => Call::GetXattr { inode, name },
                _ => Call::SetXattr { inode, name, value: Bytes::from_static(rule.as_bytes()), mode },
            }
        }
        0..2 => Call::SetXattr { inode, name, value: Bytes::from(format!("value-{number}")), mode },
        2 => Call::RemoveXattr { inode, name },
        3 => Call::ListXattrs { inode },
        _ => Call::GetXattr { inode, name },
    }
}

/// An `fallocate` that may extend the file, and that zeroes a run or no byte.
pub(super) fn extension(handle: HandleId, prng: &mut Prng) -> Call {
    let run = run(prng);
    let length = if prng.chance(1, 2) { (run.end - run.start) * SLOT_BYTES } else { 0 };
    Call::Zero { handle, offset: offset_of(run.start), length, mode: ZeroMode::Extend }
}

/// An `fallocate` that punches a hole.
pub(super) fn hole(handle: HandleId, prng: &mut Prng) -> Call {
    let run = run(prng);
    let length = (run.end - run.start) * SLOT_BYTES;
    Call::Zero { handle, offset: offset_of(run.start), length, mode: ZeroMode::KeepSize }
}
