use super::*;

fn batch(key: &[u8], value: &[u8]) -> Batch {
    let mut batch = Batch::new();
    batch.put(key.to_vec(), value.to_vec());
    batch
}

#[test]
fn second_open_fails_with_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let table = FjallTable::open(directory.path(), FjallConfig::default()).unwrap();
    let second = FjallTable::open(directory.path(), FjallConfig::default());
    assert!(matches!(second, Err(StoreError::InUse)), "{second:?}");
    drop(table);
    FjallTable::open(directory.path(), FjallConfig::default()).expect("free again");
}

#[test]
fn missing_current_file_is_reported_as_damage() {
    let directory = tempfile::tempdir().unwrap();
    let open = || FjallTable::open(directory.path(), FjallConfig::default());
    open().unwrap().commit(batch(b"k", b"v")).unwrap();
    fs::remove_file(directory.path().join(CURRENT)).unwrap();
    assert!(matches!(open(), Err(StoreError::Damaged(_))));
    fs::write(directory.path().join(CURRENT), "2\n").unwrap();
    assert!(matches!(open(), Err(StoreError::Damaged(_))));
    fs::write(directory.path().join(CURRENT), "1\n").unwrap();
    assert_eq!(open().unwrap().get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
}

#[test]
fn contents_left_over_from_a_crash_are_removed() {
    let directory = tempfile::tempdir().unwrap();
    let open = || FjallTable::open(directory.path(), FjallConfig::default()).unwrap();
    let table = open();
    table.commit(batch(b"k", b"v")).unwrap();
    let replacement = table.replace().unwrap();
    assert_eq!(content_numbers(directory.path()).unwrap(), [1, 2]);
    drop((replacement, table));
    assert_eq!(content_numbers(directory.path()).unwrap(), [1], "given up");
    // Left by a process that died while it received a replacement.
    fs::create_dir(content_path(directory.path(), 9)).unwrap();
    let table = open();
    assert_eq!(content_numbers(directory.path()).unwrap(), [1]);
    assert!(table.get(b"k").unwrap().is_some());
    table.replace().unwrap().finish().unwrap();
    assert_eq!(content_numbers(directory.path()).unwrap().len(), 1, "the replaced content is gone");
}

/// The flush thread may be busy for many commits. Their memory must stay bounded, and be flushed eventually.
#[test]
fn many_small_commits_do_not_pile_up_in_memory() {
    const MEMTABLE: u64 = 128 << 10;
    let directory = tempfile::tempdir().unwrap();
    let config = FjallConfig { memtable_bytes: MEMTABLE, ..FjallConfig::default() };
    let table = FjallTable::open(directory.path(), config).unwrap();
    let mut most = 0;
    for number in 0..200_000u64 {
        // Random keys, so that a compaction follows each flush.
        let key = number.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes();
        table.commit(batch(&key, &[7; 64])).unwrap();
        most = most.max(table.shared.live().in_memory());
    }
    assert!(most <= 8 * MEMTABLE, "{most} bytes in memory");
}

#[test]
fn the_memtable_is_small_until_the_table_is_large() {
    let directory = tempfile::tempdir().unwrap();
    let table = FjallTable::open(directory.path(), FjallConfig::default()).unwrap();
    let content = table.shared.live();
    let largest_memtable = |keys: &mut dyn Iterator<Item = u32>| {
        let sizes = keys.map(|key| {
            table.commit(batch(&key.to_be_bytes(), &[7; 64 << 10])).unwrap();
            content.parts().keyspace.tree.active_memtable().size()
        });
        sizes.max().unwrap() >> 20
    };
    assert_eq!(largest_memtable(&mut std::iter::repeat_n(0, 200)), 2, "MiB, while one row is rewritten");
    largest_memtable(&mut (0..160));
    table.flush_for_test().unwrap();
    assert_eq!(largest_memtable(&mut (160..460)), 8);
}

/// A row that bypasses the scan cache stays invisible only if the scan does not read the tree.
#[test]
fn repeated_scan_does_not_read_the_tree_and_a_replacement_starts_uncached() {
    let directory = tempfile::tempdir().unwrap();
    let table = FjallTable::open(directory.path(), FjallConfig::default()).unwrap();
    let keys = || table.range(KeyRange::prefix(&b"k"[..])).map(|pair| pair.unwrap().0).collect::<Vec<_>>();
    assert!(keys().is_empty());
    table.shared.live().parts().keyspace.insert("k-unseen", "").unwrap();
    table.commit(batch(b"k-old", b"")).unwrap();
    assert_eq!(keys(), ["k-old"]);
    let mut replacement = table.replace().unwrap();
    replacement.commit(batch(b"k-new", b"")).unwrap();
    replacement.finish().unwrap();
    assert_eq!(keys(), ["k-new"]);
}

/// Commits that each overwrite one row and add another. Returns the journal's path and its used bytes.
fn journal_of_commits(directory: &Path, commits: u8) -> (PathBuf, Vec<u8>) {
    let table = FjallTable::open(directory, FjallConfig::default()).unwrap();
    for commit in 1..=commits {
        let mut rows = batch(b"last", &[commit]);
        rows.put(vec![commit], vec![commit]);
        table.commit(rows).unwrap();
    }
    drop(table);
    // Recovery trims the preallocated space.
    drop(FjallTable::open(directory, FjallConfig::default()).unwrap());
    let path = content_path(directory, 1).join("0.jnl");
    let bytes = fs::read(&path).unwrap();
    (path, bytes)
}

/// Checks that the table is reported as damaged, or holds a prefix of the commits of `journal_of_commits`.
fn assert_damaged_or_prefix(directory: &Path, case: &str) {
    let table = match FjallTable::open(directory, FjallConfig::default()) {
        Ok(table) => table,
        Err(StoreError::Damaged(_)) => return,
        Err(other) => panic!("{case}: {other}"),
    };
    let last = table.get(b"last").unwrap().map_or(0, |value| value[0]);
    let present: Vec<u8> = (1..=9).filter(|commit| table.get(&[*commit]).unwrap().is_some()).collect();
    assert_eq!(present, (1..=last).collect::<Vec<_>>(), "{case}");
}

#[test]
fn a_flipped_bit_in_the_journal_leaves_a_prefix_of_the_commits_or_is_reported() {
    // After a flush, replaying only the first commit over the flushed rows would leave a state that never was.
    for is_flushed in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let (path, whole) = journal_of_commits(directory.path(), 3);
        if is_flushed {
            FjallTable::open(directory.path(), FjallConfig::default()).unwrap().flush_for_test().unwrap();
        }
        for place in whole.len() / 3..whole.len() * 2 / 3 {
            let mut bytes = whole.clone();
            bytes[place] ^= 0x02;
            fs::write(&path, bytes).unwrap();
            assert_damaged_or_prefix(directory.path(), &format!("byte {place}, flushed: {is_flushed}"));
        }
    }
}

#[test]
fn damage_in_a_sealed_journal_leaves_no_gap_before_the_next_journal() {
    let directory = tempfile::tempdir().unwrap();
    let (path, whole) = journal_of_commits(directory.path(), 3);
    let (sealed, newest) = whole.split_at(whole.len() * 2 / 3);
    let write = |sealed: &[u8]| {
        fs::write(&path, sealed).unwrap();
        fs::write(path.with_file_name("1.jnl"), newest).unwrap();
    };
    let second_batch = whole.len() / 3;
    for (place, value) in [(second_batch, 0), (second_batch, 9), (sealed.len() - 1, 9)] {
        let mut bytes = sealed.to_vec();
        bytes[place] = value;
        write(&bytes);
        assert_damaged_or_prefix(directory.path(), &format!("byte {place} is {value}"));
    }
    write(sealed);
    let table = FjallTable::open(directory.path(), FjallConfig::default()).unwrap();
    assert_eq!(table.get(b"last").unwrap().as_deref(), Some(&[3][..]));
}
