//! A running hash of all events, to check that a seed always gives the same run. The last entries can be kept as text,
//! to show where two runs diverge.

use holdfast_types::prng::mix;
use std::collections::VecDeque;
use std::fmt;

/// The hash of all events so far, and optionally the latest ones as text.
#[derive(Clone, Debug, Default)]
pub struct Trace {
    hash: u64,
    entries: u64,
    kept: VecDeque<String>,
    keep_max: usize,
}

impl Trace {
    /// Keeps the last `entries` as text, to print when a run fails. The default, 0, keeps none and costs nothing.
    pub fn keep(&mut self, entries: usize) {
        self.keep_max = entries;
        while self.kept.len() > entries {
            self.kept.pop_front();
        }
    }

    /// Mixes numbers in; `text` is called only if text is kept.
    pub fn note(&mut self, numbers: &[u64], text: impl FnOnce() -> String) {
        self.entries += 1;
        for number in numbers {
            self.hash = mix(self.hash ^ number);
        }
        if self.keep_max > 0 {
            if self.kept.len() == self.keep_max {
                self.kept.pop_front();
            }
            self.kept.push_back(text());
        }
    }

    /// Mixes text in: for effects that can be printed but have no number.
    pub fn note_text(&mut self, text: &str) {
        let mut folded = text.len() as u64;
        for part in text.as_bytes().chunks(8) {
            let mut word = [0; 8];
            word[..part.len()].copy_from_slice(part);
            folded = mix(folded ^ u64::from_le_bytes(word));
        }
        self.note(&[folded], || text.to_owned());
    }

    /// Returns the hash. Different runs collide with a probability of 2^-64.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// How many entries there were.
    pub fn entries(&self) -> u64 {
        self.entries
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "trace {:016x}, {} entries, the last of them:", self.hash, self.entries)?;
        self.kept.iter().try_for_each(|entry| writeln!(f, "  {entry}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_hashes_order_and_content_and_keeps_the_tail() {
        let run = |numbers: &[u64]| {
            let mut trace = Trace::default();
            trace.keep(2);
            for n in numbers.iter() {
                trace.note(&[*n], || format!("n{n}"));
            }
            trace
        };
        assert_eq!(run(&[1, 2, 3]).hash(), run(&[1, 2, 3]).hash());
        assert_ne!(run(&[1, 2]).hash(), run(&[2, 1]).hash());
        assert_ne!(run(&[0]).hash(), run(&[0, 0]).hash());
        let text = run(&[1, 2, 3]).to_string();
        assert!(text.contains("n2") && text.contains("n3") && !text.contains("n1"), "{text}");
        let mut a = Trace::default();
        let mut b = Trace::default();
        a.note_text("abcdefgh");
        b.note_text("abcdefgh\0");
        assert_ne!(a.hash(), b.hash());
    }
}
