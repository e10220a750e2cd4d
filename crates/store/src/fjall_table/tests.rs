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
