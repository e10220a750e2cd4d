//! Copies of single paths, from backups and straight from a source.

use super::model::{ROOT, Volume, name, noise};
use super::world::World;
use crate::local::{Destination, DirectorySource};
use crate::select::Selection;
use crate::volume::Source;
use crate::walk::Walk;
use crate::{Control, Error};
use holdfast_types::prng::Prng;
use holdfast_wire::namespace::NewNode;
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;

#[tokio::test]
async fn each_path_is_copied_exactly_wherever_its_hard_links_are() {
    for seed in 0..5 {
        let process = World::new(1 << 20).open().await;
        let mut prng = Prng::new(seed);
        let mut volume = Volume::new();
        let file = volume.file("a", &noise(seed, 5000));
        let tree = volume.add(ROOT, name("b"), NewNode::Directory);
        let inner = volume.add(tree, name("b"), NewNode::Directory);
        [(tree, "a"), (inner, "a"), (inner, "b")]
            .into_iter()
            .for_each(|(at, text)| volume.add_name(at, name(text), file));
        for _ in 0..40 {
            volume.mutate(&mut prng);
        }
        let id = process.back_up(&volume).await.unwrap().backup.id;
        for (path, inode) in volume.paths() {
            let selection = Selection { path, name: name("copy") };
            let source = Arc::new(volume.clone());
            let (restored, _) = process.restore_only(id, Some(&selection), false).await.unwrap();
            let walk = Walk::of_path(source.clone(), &selection.path, name("copy")).await.unwrap().unwrap();
            let copied = Arc::new(Mutex::new(Volume::new()));
            crate::copy::copy(source, walk, copied.clone(), &Control::default()).await.unwrap();
            for copy in [&restored, &copied.lock()] {
                let paths = copy.paths();
                let expected = volume.contents_of(inode);
                assert!(copy.contents_of(paths[1].1) == expected, "seed {seed}: {:?}", selection.path);
                assert_eq!(paths.len(), expected.len() + 1);
            }
        }
        for path in ["c", "a/a", "b/b/c"] {
            let selection = Selection::new(Path::new(path), name("copy")).unwrap();
            assert!(matches!(process.restore_only(id, Some(&selection), false).await, Err(Error::Invalid(_))));
            assert!(Walk::of_path(Arc::new(volume.clone()), &selection.path, name("copy")).await.unwrap().is_none());
        }
    }
}

#[tokio::test]
async fn a_local_copy_overwrites_nothing_and_notices_a_change_of_its_source() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file");
    let to = folder.path().join("to");
    std::fs::write(&file, "old").unwrap();
    let source: Arc<dyn Source> = Arc::new(DirectorySource::open(folder.path()).unwrap());
    let walk = async || Walk::of_path(source.clone(), &[name("file")], Destination::name()).await.unwrap().unwrap();
    let first = walk().await;
    let second = walk().await;
    let destination = Destination::prepare(&to).unwrap();
    crate::copy::copy(source.clone(), first, destination.sink(), &Control::default()).await.unwrap();
    std::fs::write(&to, "newcomer").unwrap();
    assert!(destination.publish().unwrap_err().to_string().contains("never overwritten"));
    assert_eq!((std::fs::read(&to).unwrap(), folder.path().read_dir().unwrap().count()), (b"newcomer".to_vec(), 2));

    std::fs::write(&file, "longer").unwrap();
    let failed = crate::copy::copy(source, second, Arc::new(Mutex::new(Volume::new())), &Control::default()).await;
    assert!(failed.unwrap_err().to_string().contains("has changed"));
}
