//! The collections agree with those of the standard library, at sizes beyond their memory.

use super::{Inodes, Map, Sorter};
use holdfast_types::InodeId;
use holdfast_types::prng::Prng;
use std::collections::{BTreeMap, BTreeSet};

#[test]
fn a_map_keeps_the_last_value_of_each_key() {
    let map = Map::<32>::default();
    let mut model = BTreeMap::new();
    let mut prng = Prng::new(1);
    let key = |number: u64| -> [u8; 32] { [number.to_le_bytes(); 4].as_flattened().try_into().unwrap() };
    for value in 0..40_000 {
        let number = prng.below(50_000);
        assert_eq!(map.insert(&key(number), value), model.insert(number, value));
    }
    assert!((0..50_000).all(|number| map.get(&key(number)) == model.get(&number).copied()));
}

#[test]
fn a_set_tells_neighbouring_inodes_apart() {
    let set = Inodes::default();
    let mut model = BTreeSet::new();
    let mut prng = Prng::new(1);
    for _ in 0..1000 {
        let inode = InodeId(u64::MAX - prng.below(2000));
        assert_eq!(set.contains(inode), model.contains(&inode));
        assert_eq!(set.insert(inode), model.insert(inode));
    }
}

#[test]
fn any_number_of_pairs_is_sorted() {
    for count in [0, 5, 8192, 8193, 20_000] {
        let mut sorter = Sorter::new();
        let mut prng = Prng::new(count);
        let mut pairs: Vec<(u64, u64)> = (0..count).map(|value| (prng.next_u64(), value)).collect();
        for (key, value) in pairs.iter() {
            sorter.push(*key, *value);
        }
        pairs.sort_unstable();
        assert!(sorter.finish().eq(pairs), "{count}");
    }
}
