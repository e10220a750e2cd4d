//! Keeps a resumed mount from repeating a change of bytes over another host's later change.
//!
//! Without a lease, other hosts see a write as soon as storage has it, while its call still waits for the size commit.
//! One of them may read those bytes and replace them before the fence, and the mount then resumes. So a call that has
//! sent a change does not simply begin again:
//! ```text
//! ask each chunk for the old session's last change ──▶ read the attributes ──▶ unseen: the call begins again
//!                                                                           ├─▶ stored: it succeeds with the next commit
//!                                                                           └─▶ unknown: it fails
//! ```
//! The chunks' answers are final, because a mount resumes only once its old session is fenced. Only that call waits.

use crate::call::{Call, CallId, Reply};
use crate::error::ClientError;
use crate::file::Then;
use crate::ops::chunks;
use crate::ops::state::context::FileData;
use crate::ops::state::purpose::{Purpose, StoragePurpose};
use crate::ops::state::requester::Requester;
use crate::payload::ChunkReply;
use crate::sink::{Fate, Sent, SentChange};
use holdfast_types::{ChunkKey, check};
use holdfast_wire::chunk::{ByteRange, ChunkAnswer, ChunkOp};
use holdfast_wire::namespace::Outcome;

/// Returns whether a call has sent a change under an ended session. It is then answered or under way.
pub(super) fn inquire(cx: &mut Requester<'_>, data: &mut FileData, id: CallId, appends: bool) -> bool {
    // An append has rules of its own, in `footprint.rs`. No other host writes to an exclusive volume.
    let may_be_replaced = !appends && !cx.config.client.exclusive && cx.sink.calls.sent_before_end(id).is_some();
    if !check!("a write of an ended session is not simply repeated", may_be_replaced) {
        return false;
    }
    data.inquiries.insert(id, Vec::new());
    ask_next(cx, data, id);
    true
}

/// Asks about the next change, and after the last for the attributes.
fn ask_next(cx: &mut Requester<'_>, data: &mut FileData, id: CallId) {
    let can_ask = cx.metadata.cluster.has_map();
    let Some(Sent::Changes(changes)) = cx.sink.calls.sent_before_end(id).filter(|_| can_ask) else {
        return fail(cx, data, id);
    };
    let Some(&SentChange { session, chunk, .. }) = changes.get(data.inquiries[&id].len()) else {
        let inode = changes[0].chunk.inode;
        return cx.attributes(inode, Purpose::Inquiry(id));
    };
    let ChunkKey { volume, inode, generation, index, .. } = chunk;
    let op = ChunkOp::LastChange { volume, inode, generation, from: index, upto: index, session };
    chunks::request(cx, data, inode, index, op, Vec::new(), StoragePurpose::Inquiry(id));
}

fn fail(cx: &mut Requester<'_>, data: &mut FileData, id: CallId) {
    data.inquiries.remove(&id);
    cx.sink.fail(id, ClientError::OutcomeUnknown);
}

/// A chunk has answered. It takes a session's contended changes one at a time and in order.
pub(in crate::ops) fn on_answer(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    id: CallId,
    result: Result<ChunkReply, ClientError>,
) {
    let sent = cx.sink.calls.sent_before_end(id).zip(data.inquiries.get_mut(&id));
    match (sent, result.map(|reply| reply.answer)) {
        (Some((Sent::Changes(changes), applied)), Ok(ChunkAnswer::LastChange(last))) if !last.may_be_dropped => {
            applied.push(last.sequence >= changes[applied.len()].sequence);
            ask_next(cx, data, id);
        }
        _ => fail(cx, data, id),
    }
}

/// The service has given the file's attributes.
pub(in crate::ops) fn on_attributes(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    id: CallId,
    result: Result<Outcome, ClientError>,
) {
    let applied = data.inquiries.remove(&id).unwrap_or_default();
    let call = cx.sink.calls.get(id).cloned();
    let (Some(call), Some(Sent::Changes(changes)), Ok(Outcome::Attributes { attributes })) =
        (call, cx.sink.calls.sent_before_end(id), result)
    else {
        return fail(cx, data, id);
    };
    let written = match &call {
        Call::Write { offset, data, .. } => Some(ByteRange::new(*offset, offset + data.len() as u64)),
        _ => None,
    };
    match (Fate::of(changes, &applied, &attributes, written), written.zip(data.files.touch(attributes.inode))) {
        (Fate::Unseen, _) => {
            cx.sink.calls.forget_sent(id, &mut cx.sink.journal);
            cx.sink.calls.restart(id, call);
        }
        (Fate::Stored, Some((range, file))) => {
            // The file may still have to lose its set-id bits.
            let reply = Reply::Written { offset: range.start, length: range.bytes() as u32 };
            file.await_writes(id, false, Then::Reply(reply));
        }
        (Fate::Stored | Fate::Unknown, _) => fail(cx, data, id),
    }
}
