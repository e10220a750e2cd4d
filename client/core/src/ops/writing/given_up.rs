//! Stores uncommitted bytes again after the operator has given up data in the volume's groups.
//!
//! The leader can mark only the bytes that it knows of ([`holdfast_wire::loss`]), so uncommitted ones would read as
//! zeros until after their commit. The mount still has most of them. It learns of the loss from the map that restarts
//! the groups, and so before any of its requests reaches them.

use crate::file::given_up::write_again;
use crate::namespace::Staging;
use crate::ops::state::context::{Context, FileData};
use holdfast_types::{LogIndex, SetId};

/// The last loss in the volume's groups that the mount's map shows.
pub(in crate::ops) fn last_loss(cx: &Context) -> Option<LogIndex> {
    let set = cx.session.is_attached().then(|| SetId::of(cx.session.volume().family()))?;
    cx.metadata.cluster.map().breaks.given_up.get(&set).copied()
}

/// The map shows a new loss.
pub(in crate::ops) fn on_loss(cx: &Context, data: &mut FileData, staging: &mut Staging) {
    // Without the lease, a second write could undo another host's.
    for file in data.files.touch_all().filter(|file| !file.mode().is_through()) {
        write_again(file, cx.now());
        data.buffer.recount(file);
    }
    staging.on_storage_lost();
}
