//! Keeps a resumed mount from repeating a change of bytes over another host's later change.
//!
//! Without a lease, other hosts see a write as soon as storage has it, while its call still waits for the size commit.
//! One of them may read those bytes and replace them. If it does so after the fence, the mount stays out. If it does so
//! before, the mount resumes, and must not make the write a second time. So such a call begins again only if the file's
//! mtime is still one that the mount knew or has sent. Otherwise it fails, like any call whose outcome is unknown.

use super::context::Context;
use super::footprint;
use crate::call::{Call, CallId};
use crate::file::{File, Files};
use crate::recovery::Overwrite;
use holdfast_types::{Sequence, Timestamp, check};
use holdfast_wire::namespace::{Attributes, Mutation};

/// The unanswered calls that may have changed bytes which other hosts can read.
pub(super) fn collect(cx: &Context, files: &Files) -> Vec<Overwrite> {
    let overwrite = |(id, call): (CallId, Call)| {
        let file = changed_file(files, &call).filter(|file| file.mode().is_through())?;
        Some(Overwrite { id, inode: file.inode(), mtimes: known_mtimes(cx, file) })
    };
    cx.sink.calls.all().into_iter().filter_map(overwrite).collect()
}

/// The file whose bytes a call may have changed below the committed size.
fn changed_file<'a>(files: &'a Files, call: &Call) -> Option<&'a File> {
    let (Call::Write { handle, offset, .. } | Call::Zero { handle, offset, .. } | Call::Copy { handle, offset, .. }) =
        call
    else {
        return None;
    };
    let (inode, mode) = files.handle(*handle)?;
    let file = files.get(inode).filter(|file| *offset < file.base().size)?;
    match call {
        // An append has rules of its own, in `footprint.rs`.
        Call::Write { data, .. } => {
            (!mode.append && file.data.was_sent(*offset, offset.saturating_add(data.len() as u64))).then_some(file)
        }
        _ => Some(file),
    }
}

fn known_mtimes(cx: &Context, file: &File) -> Vec<Timestamp> {
    let sent = footprint::sent(cx).filter_map(|(_, mutation)| match mutation {
        Mutation::CommitSize { inode, mtime, .. } if *inode == file.inode() => Some(*mtime),
        _ => None,
    });
    sent.chain(file.size.attributes().mtime).chain([file.base().mtime]).collect()
}

/// The service has answered the open of a file. During a resume, its attributes decide about that file's calls.
pub(super) fn on_reopened(cx: &mut Context, file: &Attributes) {
    let of_file = cx.resume.iter().flat_map(|attempt| attempt.overwrites()).filter(|call| call.inode == file.inode);
    for call in of_file
        .filter(|call| check!("another host may have replaced an unanswered write", !call.mtimes.contains(&file.mtime)))
    {
        cx.sink.calls.doubt(call.id, Sequence(0));
    }
}
