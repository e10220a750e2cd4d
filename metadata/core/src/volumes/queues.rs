//! Reads the queues of purges and trims, whose keys begin with a volume id.

use crate::error::Applied;
use crate::tables::{Key, number_at};
use crate::txn::Txn;
use bytes::Bytes;
use holdfast_types::{GroupRange, SetId, VolumeId};

/// The first `limit` rows of each set of groups, so that the backlog of a blocked set hides no other set's rows.
pub(crate) fn first_rows(txn: &Txn<'_>, table: u8, limit: usize) -> Applied<Vec<(Bytes, Bytes)>> {
    let mut rows = txn.prefix(Key::of(table).done(), limit)?;
    let mut is_cut = rows.len() == limit;
    while is_cut && let Some((last, _)) = rows.last() {
        let set = SetId(SetId::of(VolumeId(number_at(last, 0))).0 + 1);
        let first = Key::of(table).number(GroupRange { set, groups: 1 }.volume(VolumeId(0), 1).0).done();
        if set > SetId::LAST || first[..] <= last[..] {
            break;
        }
        let more = txn.prefix_after(Key::of(table).done(), first, limit)?;
        is_cut = more.len() == limit;
        rows.extend(more);
    }
    Ok(rows)
}
