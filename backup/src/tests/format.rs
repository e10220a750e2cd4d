//! The frozen sample of format 1, and input that has the right hashes but that no backup would write.

use super::model::{ROOT, Volume, name, noise};
use super::world::{Process, World};
use crate::format::{
    Blocks, CONFIGS, Entry, Folder, Id, NewBlob, PackBuilder, Record, Root, RunId, Segment, TreeBuilder,
};
use crate::{BackupId, Error, Options, Repository};
use bytes::Bytes;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::NewNode;
use holdfast_wire::open::{OpenPolicy, OpenRule};
use std::path::Path;

/// Two states of a volume, which use every kind of record.
fn history() -> [Volume; 2] {
    let mut volume = Volume::new();
    let file = volume.file("file", &b"compresses well ".repeat(1000));
    volume.change(file).write(5 << 20, &noise(0, 10));
    volume.change(file).open = Some(OpenPolicy { rule: OpenRule::SingleWriter, wait: 9 });
    (volume.change(file).owner, volume.change(file).mtime) = ((0o4755, 1, 2), Timestamp { seconds: -3, nanos: 4 });
    let directory = volume.add(ROOT, name("tree"), NewNode::Directory);
    volume.change(directory).xattrs.insert("user.a".into(), "b".into());
    volume.add_name(directory, name("link"), file);
    let nodes = [NewNode::Symlink("../file".into()), NewNode::Socket, NewNode::CharDevice(5), NewNode::BlockDevice(6)];
    for (number, node) in nodes.into_iter().chain(std::iter::repeat_n(NewNode::Fifo, 30)).enumerate() {
        volume.add(directory, name(&number.to_string()), node);
    }
    let first = volume.clone();
    volume.change(file).write(5000, b"patched");
    volume.change(file).atime = Timestamp { seconds: 7, nanos: 8 };
    [first, volume]
}

/// The objects of a fixture. Each line is `KEY PATH=HEX`, where the key `-` means none. Never change these files.
fn load(file: &str, key: &str) -> World {
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(file)).unwrap();
    let mut world = World::new(1 << 20);
    world.options = Options { key: (key != "-").then(|| key.into()), ..Options::default() };
    for (path, hex) in text.lines().filter_map(|line| line.strip_prefix(key)?.trim_start().split_once('=')) {
        let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        world.objects.lock().insert(path.into(), (0..hex.len()).step_by(2).map(byte).collect());
    }
    world
}

/// What the mount held when a release made its two backups.
fn released_history() -> [Volume; 2] {
    let mut volume = Volume::new();
    let file = volume.file("file", &b"compresses well\n".repeat(1000));
    volume.change(file).write(5 << 20, b"end");
    let tree = volume.add(ROOT, name("tree"), NewNode::Directory);
    volume.change(tree).xattrs.insert("user.a".into(), "b".into());
    volume.add_name(tree, name("link"), file);
    let symlink = volume.add(tree, name("symlink"), NewNode::Symlink("../file".into()));
    let fifo = volume.add(tree, name("fifo"), NewNode::Fifo);
    let time = Timestamp { seconds: 1_000_000_000, nanos: 0 };
    for (inode, mode) in [(ROOT, 0o755), (file, 0o4755), (tree, 0o750), (symlink, 0o777), (fifo, 0o600)] {
        let node = volume.change(inode);
        node.owner = if inode == file { (mode, 1, 2) } else { (mode, 0, 0) };
        node.atime = time;
        node.mtime = time;
    }
    let first = volume.clone();
    volume.change(file).write(5000, b"patched");
    [first, volume]
}

/// The release's binary wrote it. Its key file began with a byte-order mark.
#[tokio::test]
async fn repositories_of_release_0_2_verify_restore_and_accept_backups() {
    for (stored, key) in [("-", None), ("passphrase", Some("passphrase")), ("passphrase", Some("\u{feff}passphrase"))] {
        let mut world = load("release-0.2.0.txt", stored);
        world.options.key = key.map(Into::into);
        check_released(&world).await;
    }
}

/// The release's binary wrote it, and changed the key between its two backups. So the configuration has format 2.
#[tokio::test]
async fn a_repository_of_release_0_3_opens_only_with_its_changed_key() {
    let mut world = load("release-0.3.0.txt", "second-passphrase");
    check_released(&world).await;
    world.options.key = Some("first-passphrase".into());
    assert!(matches!(world.try_open().await, Err(Error::Key(_))));
}

/// The release's binary wrote it. Its manifests have the label of a branch.
#[tokio::test]
async fn a_repository_of_release_0_4_verifies_restores_and_accepts_backups() {
    check_released(&load("release-0.4.0.txt", "second-passphrase")).await;
}

/// Verifies and restores the backups of [`released_history`], then replaces them with a new one.
async fn check_released(world: &World) {
    let process = world.open().await;
    let ids = process.ids().await;
    let verified = process.verify().await;
    assert!(ids.len() == 2 && verified.sound == ids && verified.to_replace.is_empty(), "{verified:?}");
    for (id, volume) in ids.iter().zip(released_history()) {
        assert_eq!(process.restore(*id, false).await.unwrap().0.contents(), volume.contents());
    }
    let [mut volume, _] = released_history();
    volume.file("new", b"data");
    let new = process.back_up(&volume).await.unwrap().backup.id;
    assert_eq!(process.prune(&ids).await.unwrap().removed.len(), 2);
    assert!(process.holds(new, &volume).await);
}

#[tokio::test]
async fn repositories_of_format_1_verify_restore_and_accept_backups() {
    for key in ["-", "passphrase"] {
        let process = load("format-1.txt", key).open().await;
        let ids = process.ids().await;
        assert_eq!(ids.len(), 2);
        for (id, volume) in ids.iter().zip(history()) {
            assert!(process.holds(*id, &volume).await, "{key}");
        }
        let verified = process.verify().await;
        assert!(verified.sound == ids && verified.to_replace.is_empty() && verified.packs.is_empty(), "{verified:?}");
        let [_, mut volume] = history();
        volume.file("new", b"data");
        let created = process.back_up(&volume).await.unwrap();
        assert_eq!(created.bytes_read, 4 + 4 * 4096 + 10, "the old backups have no stamps for the large file");
        assert_eq!(process.back_up(&volume).await.unwrap().bytes_read, 0);
        assert_eq!(process.prune(&ids).await.unwrap().removed.len(), 2);
        assert!(process.holds(created.backup.id, &volume).await, "{key}");
    }
}

#[tokio::test]
async fn a_later_format_is_refused() {
    let world = World::new(1 << 20);
    world.objects.lock().extend(CONFIGS.map(|path| (path.to_owned(), Bytes::from(r#"{"format":3}"#))));
    assert!(matches!(world.try_open().await, Err(Error::Format(3))));
}

/// Replaces the records of a sound backup with a tree of these blobs.
async fn forge(process: &Process, records: Root, blobs: Vec<NewBlob>) -> BackupId {
    let bucket = &process.bucket;
    let mut volume = Volume::new();
    let mut pack = PackBuilder::default();
    volume.file("a", b"data");
    let id = process.back_up(&volume).await.unwrap().backup.id;
    for NewBlob { id, plain } in blobs {
        pack.add(id, &bucket.keys().seal_blob(&plain));
    }
    let (name, bytes) = pack.finish(bucket.keys(), RunId(0));
    bucket.put(Folder::Packs.path(name), bytes).await.unwrap();
    let mut manifest = bucket.manifest(id).await.unwrap();
    manifest.records = records;
    bucket.put_manifest(&manifest).await.unwrap();
    id
}

#[tokio::test]
async fn forged_records_are_refused() {
    let process = World::new(1 << 20).open().await;
    let entry = |text: Option<&str>, node, size| {
        let (name, (mode, uid, gid, mtime, linked, open, version)) = (text.map(name), Default::default());
        Record::Entry(Entry { name, inode: InodeId(1), node, mode, uid, gid, size, mtime, linked, open, version })
    };
    let root = entry(None, NewNode::Directory, 0);
    let file = |size| entry(Some("a"), NewNode::File, size);
    let content = process.bucket.keys().id(b"data");
    let data = |index| Record::Segment(Segment::whole(index, Blocks::from_iter([0]), content));
    let cases = [
        (true, vec![root.clone(), file(4), data(0), Record::Leave]),
        (false, vec![root.clone(), file(4), data(0)]),
        (false, vec![file(4), Record::Leave]),
        (false, vec![root.clone(), Record::Leave, Record::Leave]),
        (false, vec![root.clone(), Record::Leave, file(0)]),
        (false, vec![root.clone(), data(0), Record::Leave]),
        (false, vec![root.clone(), file(3), data(0), Record::Leave]),
        (false, vec![root.clone(), file(4), data(0), data(0), Record::Leave]),
        (false, vec![root.clone(), file(4), data(u64::MAX), Record::Leave]),
        (false, vec![root.clone(), file(u64::MAX), Record::Leave]),
        (false, vec![root.clone(), Record::Link { name: name("a"), inode: InodeId(1) }, Record::Leave]),
        (false, vec![root.clone(), Record::Xattr { name: "a".into(), value: "b".into() }, Record::Leave]),
    ];
    for (is_sound, records) in cases {
        let mut tree = TreeBuilder::new(process.bucket.keys().clone(), 2);
        let mut blobs: Vec<_> = (0..).zip(&records).filter_map(|(key, record)| tree.push(key, record)).collect();
        let (top, rest) = tree.finish();
        blobs.extend(rest);
        let restored = process.restore(forge(&process, top, blobs).await, true).await;
        assert!(matches!((is_sound, restored), (true, Ok(_)) | (false, Err(Error::Damaged(_)))), "{records:?}");
    }
}

#[tokio::test]
async fn a_few_forged_blobs_cannot_unfold_into_many() {
    let process = World::new(1 << 20).open().await;
    let keys = process.bucket.keys();
    let mut blobs = vec![NewBlob { id: Id([0; 32]), plain: Bytes::from("leaf") }];
    for height in 0..9 {
        let node = Bytes::from(blobs[height].id.0.repeat(256));
        blobs.push(NewBlob { id: keys.id(&node), plain: node });
    }
    let id = forge(&process, Root { id: blobs[9].id, height: 9 }, blobs).await;
    assert!(process.restore(id, false).await.map(drop).unwrap_err().to_string().contains("more parts"));
    let bomb = [&[1, 255, 255, 255, 255][..], &zstd::bulk::compress(&[0; 99], 1).unwrap()[..]].concat();
    assert_eq!(keys.open_blob(&keys.id(&[0; 99]), &bomb), None);
}

#[tokio::test]
async fn only_a_backup_starts_a_repository_and_a_prune_deletes_only_its_own() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("new/repository");
    let reading = Options::default();
    let url = path.to_str().unwrap();
    assert!(matches!(Repository::open(url, &reading).await, Err(Error::NoRepository(_))) && !path.exists());
    let repository = Repository::open(url, &Options { create: true, ..Options::default() }).await.unwrap();
    let staged = path.join("packs/0123456789abcdef-00#1");
    let foreign = path.join("packs/notes#1");
    for file in [&staged, &foreign] {
        std::fs::File::create(file).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    repository.prune(&crate::Prune::default(), &crate::Control::default()).await.unwrap();
    assert!(!staged.exists() && foreign.exists());
}
