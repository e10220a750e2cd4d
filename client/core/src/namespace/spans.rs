//! The runs of asynchronous operations that must commit in one batch.
//!
//! A create commits content that was written later. The operations in between came before that content, so a crash must
//! not leave it without them: a key file would have its secret, and not the mode that was set first.
//!
//! ```text
//! create a, create b, chmod a, write a, close a, chmod b, write b, close b, create c
//! └─────────── a ───────────┘
//!           └──────────────── b ───────────────┘                            one span of four operations
//! ```
//! Invariants: spans do not overlap, and each fits one batch.

use holdfast_types::Instant;
use holdfast_wire::async_ops::ASYNC_BATCH_MAX;
use std::collections::BTreeMap;
use std::ops::Range;

/// The operations with the numbers from `first` to `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub first: u64,
    pub last: u64,
    /// Until when the first of them waits for open files.
    pub close_by: Instant,
}

impl Span {
    pub fn fits_batch(self) -> bool {
        self.last - self.first < ASYNC_BATCH_MAX as u64
    }
}

/// The length of the log bounds the table.
#[derive(Default)]
pub(super) struct Spans {
    by_first: BTreeMap<u64, Span>,
}

impl Spans {
    fn overlapping(&self, first: u64, last: u64) -> impl Iterator<Item = Span> {
        self.by_first.range(..=last).rev().map(|(_, span)| *span).take_while(move |span| span.last >= first)
    }

    /// The span that has an operation.
    pub fn around(&self, number: u64) -> Option<Span> {
        self.overlapping(number, number).next()
    }

    /// A span together with those that it overlaps.
    pub fn joined(&self, span: Span) -> Span {
        self.overlapping(span.first, span.last).fold(span, |all, other| Span {
            first: all.first.min(other.first),
            last: all.last.max(other.last),
            close_by: all.close_by.min(other.close_by),
        })
    }

    /// Adds a result of [`Self::joined`].
    pub fn insert(&mut self, span: Span) {
        assert!(span.fits_batch(), "{span:?} cannot commit at once");
        if span.first < span.last {
            self.remove(span.first..span.last + 1);
            self.by_first.insert(span.first, span);
        }
    }

    /// The operations before a number are sent.
    pub fn on_sent(&mut self, number: u64) {
        self.remove(0..number);
    }

    fn remove(&mut self, firsts: Range<u64>) {
        while let Some((&first, _)) = self.by_first.range(firsts.clone()).next() {
            self.by_first.remove(&first);
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = Span> {
        self.by_first.values().copied()
    }
}
