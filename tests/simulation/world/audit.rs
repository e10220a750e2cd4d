//! The auditor: the last client, which reads the whole volume.

use super::appends::LOG_START;
use super::blocks::{REGION, SLOT_BYTES, offset_of};
use super::script::Script;
use holdfast_client_core::{Call, HandleId, OpenMode};
use holdfast_types::InodeId;
use holdfast_wire::namespace::FileKind;

/// Bytes per read of a log.
const PART_BYTES: u32 = 64 << 10;

impl Script {
    /// Queues the calls that inspect an inode that the auditor has found.
    pub(super) fn look_at(&mut self, inode: InodeId, kind: FileKind) {
        match kind {
            FileKind::Directory => self.audit.push_back(directory(inode, 0)),
            FileKind::File => self.audit.push_back(Call::Open { inode, mode: OpenMode::default() }),
            FileKind::Symlink => self.audit.push_back(Call::ReadLink { inode }),
            FileKind::Fifo | FileKind::Socket | FileKind::CharDevice | FileKind::BlockDevice => {}
        }
        self.audit.push_back(Call::ListXattrs { inode });
    }

    /// Queues the calls that read a file and close it.
    pub(super) fn read_all(&mut self, handle: HandleId) {
        let length = (REGION * SLOT_BYTES) as u32;
        // These calls run in order, ahead of the rest of the queue.
        self.audit.push_front(Call::Release { handle });
        self.audit.push_front(Call::read(handle, offset_of(REGION), length));
        self.audit.push_front(Call::read(handle, 0, length));
    }

    /// Queues a read of each slot of a region that has a lost block.
    pub(super) fn read_slots(&mut self, handle: HandleId, offset: u64, length: u32) {
        if u64::from(length) == REGION * SLOT_BYTES {
            for slot in 0..REGION {
                self.audit.push_front(Call::read(handle, offset + slot * SLOT_BYTES, SLOT_BYTES as u32));
            }
        }
    }

    /// Queues the calls that read a log of known size and close it.
    pub(super) fn read_log(&mut self, handle: HandleId, size: u64) {
        self.audit.push_front(Call::Release { handle });
        let parts = size.saturating_sub(LOG_START).div_ceil(u64::from(PART_BYTES)).max(1);
        for part in (0..parts).rev() {
            let offset = LOG_START + part * u64::from(PART_BYTES);
            self.audit.push_front(Call::read(handle, offset, PART_BYTES));
        }
    }
}

/// The call that lists a directory.
pub(super) fn directory(inode: InodeId, after: u64) -> Call {
    Call::ReadDirectory { inode, after, limit: 4, plus: true }
}
