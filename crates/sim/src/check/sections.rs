//! Checks critical sections under one lock: none overlap, and each sees what the earlier ones have written.
//!
//! The lock gives the sections an order, so there is nothing to search for.

use std::collections::BTreeMap;

/// What one holder of the lock did. Every key has the value 0 at first.
#[derive(Clone, Debug, Default)]
pub struct Section {
    /// When it had got the lock. This is unique and above 0, and is also the value that it writes.
    pub entered: u64,
    /// When it began to unlock, or failed.
    pub left: u64,
    /// The keys that it read before its writes, each with its value, or `None` if that was half written.
    pub reads: Vec<(u64, Option<u64>)>,
    /// The keys that it wrote, or began to write.
    pub writes: Vec<u64>,
    /// Its host was told of a failure. It may have lost the lock, and each write may be whole, half done or absent.
    pub is_in_doubt: bool,
}

/// Checks the sections that are not in doubt. Once one has read or written a key, no earlier write may change it.
///
/// # Errors
/// The first section that overlaps another, or has read a wrong value.
pub fn sections_are_serial(sections: &[Section]) -> Result<(), String> {
    let mut sections: Vec<&Section> = sections.iter().collect();
    sections.sort_by_key(|section| section.entered);
    let initial = || vec![Some(0)];
    let mut possible: BTreeMap<u64, Vec<Option<u64>>> = BTreeMap::new();
    let mut free_from = 0;
    for Section { entered, left, reads, writes, is_in_doubt } in sections {
        if *is_in_doubt {
            for key in writes {
                possible.entry(*key).or_insert_with(initial).extend([Some(*entered), None]);
            }
            continue;
        }
        if *entered < free_from {
            return Err(format!("section {entered} has got a lock that was held until {free_from}"));
        }
        free_from = *left;
        for (key, found) in reads {
            let values = possible.insert(*key, vec![*found]).unwrap_or_else(initial);
            if !values.contains(found) {
                return Err(format!("section {entered} has read {found:?} from key {key} instead of {values:?}"));
            }
        }
        possible.extend(writes.iter().map(|key| (*key, vec![Some(*entered)])));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writer(entered: u64) -> Section {
        Section { entered, left: entered + 5, writes: vec![7], ..Section::default() }
    }

    fn reader(entered: u64, value: u64) -> Section {
        Section { reads: vec![(7, Some(value))], writes: Vec::new(), ..writer(entered) }
    }

    #[test]
    fn a_holder_sees_the_last_write_and_holds_the_lock_alone() {
        assert!(sections_are_serial(&[reader(30, 20), reader(10, 0), writer(20)]).is_ok());
        assert!(sections_are_serial(&[writer(10), reader(20, 0)]).is_err());
        assert!(sections_are_serial(&[writer(10), reader(12, 10)]).is_err());
    }

    #[test]
    fn a_write_in_doubt_may_be_absent_but_not_late() {
        let doubtful = || Section { is_in_doubt: true, ..writer(10) };
        assert!(sections_are_serial(&[doubtful(), reader(12, 0)]).is_ok());
        assert!(sections_are_serial(&[doubtful(), reader(20, 10)]).is_ok());
        assert!(sections_are_serial(&[doubtful(), reader(20, 0), reader(30, 10)]).is_err());
    }
}
