//! A file's content as cells, each of which names the write that filled it.

use bytes::Bytes;
use holdfast_types::size::MIB;
use std::ops::Range;
use std::rc::Rc;

/// Less than a block, so that writes begin and end within blocks.
pub(super) const CELL_BYTES: u64 = 512;
/// The label of a cell that holds zeros.
const HOLE: u32 = 0;
/// The label of a cell that no write has filled like that.
const FOREIGN: u32 = u32::MAX;

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Content(Rc<Vec<u32>>);

fn cell(label: u32, index: u64) -> Vec<u8> {
    let word = if label == HOLE { 0 } else { index << 32 | u64::from(label) };
    word.to_le_bytes().repeat(CELL_BYTES as usize / size_of::<u64>())
}

/// The bytes that a write puts into these cells.
pub(super) fn fill(label: u32, cells: Range<u64>) -> Bytes {
    cells.map(|index| cell(label, index)).collect::<Vec<_>>().concat().into()
}

impl Content {
    pub(super) fn parse(bytes: &[u8]) -> Self {
        let label_of = |(index, bytes): (u64, &[u8])| {
            let label = bytes.first_chunk().map(|label| u32::from_le_bytes(*label));
            label.filter(|label| bytes == cell(*label, index)).unwrap_or(FOREIGN)
        };
        Self(Rc::new((0..).zip(bytes.chunks(CELL_BYTES as usize)).map(label_of).collect()))
    }

    pub(super) fn cells(&self) -> u64 {
        self.0.len() as u64
    }

    /// Whether a mount could store it before the file's create.
    pub(super) fn can_be_staged(&self) -> bool {
        self.cells() * CELL_BYTES <= MIB && !self.0.contains(&HOLE)
    }

    pub(super) fn resize(&mut self, cells: u64) {
        Rc::make_mut(&mut self.0).resize(cells as usize, HOLE);
    }

    pub(super) fn write(&mut self, label: u32, cells: Range<u64>) {
        self.resize(self.cells().max(cells.end));
        Rc::make_mut(&mut self.0)[cells.start as usize..cells.end as usize].fill(label);
    }

    /// Whether the size lies between those of the versions, and each cell is as in one of them.
    pub(super) fn is_mixture_of(&self, versions: &[&Self]) -> bool {
        let has = |at: usize, label: u32| versions.iter().any(|other| *other.0.get(at).unwrap_or(&HOLE) == label);
        versions.iter().any(|other| other.cells() <= self.cells())
            && versions.iter().any(|other| other.cells() >= self.cells())
            && self.0.iter().enumerate().all(|(at, label)| has(at, *label))
    }
}

/// Prints runs of cells, such as `[3 of #17, 5 of #0]`.
impl std::fmt::Debug for Content {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let runs = self.0.chunk_by(|one, other| one == other).map(|run| format!("{} of #{}", run.len(), run[0]));
        write!(formatter, "[{}]", runs.collect::<Vec<_>>().join(", "))
    }
}
