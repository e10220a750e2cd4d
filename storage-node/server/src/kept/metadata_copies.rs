//! Reads the copies that a metadata server of this host keeps on the node's disks, for a restore. The node never writes
//! them, and does not interpret their rows.

use crate::kept::watermark;
use holdfast_types::DiskId;
use holdfast_wire::admin::AdminAnswer;
use holdfast_wire::metadata_copy::{
    CopyAnswer, CopyRequest, DIRECTORY, HeldCopies, MANIFEST, Manifest, READ_BYTES_MAX, directory_of,
};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

/// Answers from the stores of the disks that are in service.
pub(crate) fn answer(stores: &BTreeMap<DiskId, PathBuf>, request: &CopyRequest) -> AdminAnswer {
    match *request {
        CopyRequest::List => AdminAnswer::MetadataCopies(CopyAnswer::Held(list(stores))),
        CopyRequest::Read { disk, shard, generation, part, offset } => {
            let Some(store) = stores.get(&disk) else {
                return AdminAnswer::Refused(format!("disk {} is not in service here", disk.0));
            };
            let path = store.join(directory_of(shard)).join(part.file_name(generation));
            match read(&path, offset) {
                Ok(piece) => AdminAnswer::MetadataCopies(CopyAnswer::Piece(piece.into())),
                Err(error) => AdminAnswer::Refused(format!("cannot read {}: {error}", path.display())),
            }
        }
    }
}

fn list(stores: &BTreeMap<DiskId, PathBuf>) -> HeldCopies {
    let mut held = HeldCopies::default();
    for (disk, store) in stores {
        let directories = std::fs::read_dir(store.join(DIRECTORY)).into_iter().flatten().flatten();
        let contents = directories.filter_map(|directory| std::fs::read(directory.path().join(MANIFEST)).ok());
        held.copies.extend(contents.filter_map(|content| Some((*disk, Manifest::unseal(&content)?))));
        held.watermarks.extend(watermark::with_time(store));
    }
    held
}

fn read(path: &Path, offset: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut piece = Vec::new();
    file.take(READ_BYTES_MAX).read_to_end(&mut piece)?;
    Ok(piece)
}
