//! The tables of all packs that a command has read, with a lookup by blob. It only grows, so its indexes can share it.

use crate::format::{Id, Slot};
use crate::scratch::{Log, Map};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// A pack's table in a [`Catalog`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Table {
    /// The position of its first row. No other table with rows has it.
    pub start: u64,
    pub rows: usize,
}

#[derive(Serialize, Deserialize)]
struct Row {
    slot: Slot,
    /// The start of its table.
    table: u64,
    /// The previous row whose blob has the same prefix.
    previous: Option<u64>,
}

#[derive(Default)]
pub struct Catalog {
    rows: Log<Row>,
    /// The last row of each prefix.
    last: Map<8>,
    /// Keeps the rows of a table together.
    adding: Mutex<()>,
}

impl Catalog {
    pub fn add(&self, slots: &[Slot]) -> Table {
        let _guard = self.adding.lock();
        let table = self.rows.end();
        for slot in slots.iter().copied() {
            self.last
                .update(&slot.id.prefix().to_le_bytes(), |previous| self.rows.push(&Row { slot, table, previous }));
        }
        Table { start: table, rows: slots.len() }
    }

    pub fn slots(&self, table: Table) -> impl Iterator<Item = Slot> + '_ {
        let mut at = table.start;
        std::iter::from_fn(move || self.rows.next(&mut at)).take(table.rows).map(|row| row.slot)
    }

    /// A blob's slots, each with the start of its table.
    pub fn copies(&self, id: Id) -> impl Iterator<Item = (u64, Slot)> + '_ {
        let last = self.last.get(&id.prefix().to_le_bytes()).map(|at| self.rows.get(at));
        let rows = std::iter::successors(last, |row| row.previous.map(|at| self.rows.get(at)));
        rows.filter(move |row| row.slot.id == id).map(|row| (row.table, row.slot))
    }
}
