//! Payloads to and from storage, and their checksums.
//!
//! The shell computes checksums outside the core's lock. A write can leave only through [`ChunkCall::seal`], and data
//! can enter only through [`ChunkReply::check`].

use bytes::Bytes;
use holdfast_types::checksum::{crc32, piece_sums};
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{NodeId, SnapshotNumber, VolumeId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest};
use holdfast_wire::stamp::Stamp;
use holdfast_wire::volume::VolumeRecord;

/// How far a storage node is from the mount, nearest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Distance {
    /// In the same network namespace, where a Unix socket reaches it.
    Namespace,
    /// On the same host.
    Host,
    /// In the same zone.
    Zone,
    /// Anywhere else.
    Remote,
}

/// The role in which a storage node is asked for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replica {
    /// The group's primary.
    Primary,
    /// Another in-sync member.
    Member,
    /// The primary, right after another member has not served the read.
    Fallback,
}

/// Where a read goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The distance of the node.
    pub distance: Distance,
    /// The role of the node.
    pub replica: Replica,
}

/// How a disk cache stores its entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caching {
    /// As they are.
    Plain,
    /// Encrypted, because a storage node of the cluster asks for encryption.
    Encrypted,
}

/// Which of a disk cache's entries a read uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheUse {
    /// How they are stored.
    pub caching: Caching,
    /// Set if the volume is not the first of its family.
    pub offshoot: Option<Offshoot>,
}

/// A clone or a snapshot. Clones of one snapshot give their new files the same inode numbers, so each keeps the chunks that
/// it has written in entries of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offshoot {
    pub volume: VolumeId,
    /// The layer that it started from.
    pub origin: SnapshotNumber,
}

impl Offshoot {
    /// `None` for the first volume of a family.
    pub(crate) fn of(volume: &VolumeRecord) -> Option<Self> {
        volume.origin.map(|(_, origin)| Self { volume: volume.id, origin })
    }

    /// Whether it has written this version of a chunk itself.
    pub fn has_written(self, stamp: Stamp) -> bool {
        stamp.layer > self.origin
    }
}

/// A request to a storage node, its sums not yet computed.
#[derive(Clone, Debug)]
pub struct ChunkCall {
    /// The node to ask.
    pub node: NodeId,
    /// `HOST:PORT` of its data transport, as the map has it.
    pub address: String,
    /// Set if it is a read.
    pub route: Option<Route>,
    /// Set if it is a read that goes through the [disk cache](crate::disk_cache).
    pub cache: Option<CacheUse>,
    /// It is a read that no call has asked for yet, so it may share a call with reads of other groups.
    pub is_prefetch: bool,
    /// It only prompts a member to probe its primary. No call waits for it, and a refusal is the expected answer.
    pub is_prompt: bool,
    request: ChunkRequest,
    payload: Vec<Bytes>,
}

impl ChunkCall {
    pub(crate) fn new(node: NodeId, address: String, request: ChunkRequest, payload: Vec<Bytes>) -> Self {
        Self { node, address, route: None, cache: None, is_prefetch: false, is_prompt: false, request, payload }
    }

    /// The request, without sums.
    pub fn request(&self) -> &ChunkRequest {
        &self.request
    }

    /// The same call with another operation.
    pub(crate) fn with_op(&self, op: ChunkOp) -> Self {
        Self { request: ChunkRequest { op, ..self.request.clone() }, ..self.clone() }
    }

    /// The request with the sums of its payload, and the payload in consecutive pieces (none for anything but a write).
    pub fn seal(self) -> (ChunkRequest, Vec<Bytes>) {
        let Self { mut request, payload, .. } = self;
        if let ChunkOp::Write { offset, sums, .. } = &mut request.op {
            *sums = sums_of_pieces(*offset, &payload);
        } else if let ChunkOp::Patch { runs, .. } = &mut request.op {
            let mut rest = Bytes::from(payload.concat());
            for run in runs {
                run.sums = piece_sums(run.offset, &rest.split_to(run.length as usize));
            }
        }
        (request, payload)
    }
}

/// Sums of consecutive pieces as if they were one run of bytes from `offset` of a chunk.
fn sums_of_pieces(offset: u32, pieces: &[Bytes]) -> Vec<u32> {
    if let [one] = pieces {
        return piece_sums(offset, one);
    }
    let block = BLOCK_BYTES as usize;
    let mut sums = Vec::new();
    let mut hasher = crc32fast::Hasher::new();
    let mut within = offset as usize % block;
    let mut open = false;
    for piece in pieces {
        let mut rest: &[u8] = piece;
        while !rest.is_empty() {
            let take = (block - within).min(rest.len());
            if take == block {
                sums.push(crc32(&rest[..take]));
            } else {
                hasher.update(&rest[..take]);
                open = true;
                within += take;
                if within == block {
                    sums.push(std::mem::replace(&mut hasher, crc32fast::Hasher::new()).finalize());
                    within = 0;
                    open = false;
                }
            }
            rest = &rest[take..];
        }
    }
    if open {
        sums.push(hasher.finalize());
    }
    sums
}

/// An answer of a storage node whose bytes were compared with their sums.
#[derive(Clone, Debug)]
pub struct ChunkReply {
    pub(crate) answer: ChunkAnswer,
    pub(crate) data: Bytes,
    pub(crate) intact: bool,
}

impl ChunkReply {
    /// Compares an answer's payload with its sums. `request` is what was asked.
    ///
    /// Damaged or overlong bytes are remembered as such, and the core asks again.
    pub fn check(request: &ChunkRequest, answer: ChunkAnswer, payload: Bytes) -> Self {
        let intact = match (&request.op, &answer) {
            (ChunkOp::Read { offset, length, .. }, ChunkAnswer::Data { sums })
            | (ChunkOp::ReadUnless { offset, length, .. }, ChunkAnswer::Stamped { sums, .. }) => {
                payload.len() as u64 <= u64::from(*length) && piece_sums(*offset, &payload) == *sums
            }
            _ => payload.is_empty(),
        };
        Self { answer, data: payload, intact }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::Prng;

    #[test]
    fn sums_do_not_depend_on_how_the_bytes_are_cut() {
        let mut prng = Prng::new(7);
        for _ in 0..200 {
            let mut bytes = vec![0; prng.between(1, 20_000) as usize];
            prng.fill(&mut bytes);
            let bytes = Bytes::from(bytes);
            let offset = prng.below(10_000) as u32;
            let mut pieces = Vec::new();
            let mut rest = bytes.clone();
            while !rest.is_empty() {
                pieces.push(rest.split_to(prng.between(1, rest.len() as u64) as usize));
            }
            assert_eq!(sums_of_pieces(offset, &pieces), piece_sums(offset, &bytes));
        }
    }
}
