//! The request for a turn at a file, and its answers. Feature level 6.

use crate::Fixtures;
use holdfast_types::{InodeId, LogIndex};
use holdfast_wire::lease::{FileLease, FileUse, TurnTerms};
use holdfast_wire::namespace::{Mutation, Outcome};

#[test]
fn turns_at_files_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.6.0-file-turns");
    let terms = TurnTerms { usage: FileUse::Buffer, is_contested: true };
    fixtures.check("mutation.take-file", &Mutation::TakeFile { inode: InodeId(7), terms });
    fixtures.check("file-uses", &vec![FileUse::Read, FileUse::Append, FileUse::Change]);
    let lease = FileLease::Turn { terms, has_other_writers: true };
    fixtures.check("outcome.file-taken", &Outcome::FileTaken { attributes: crate::samples::attributes(), lease });
    fixtures.check("file-leases", &vec![FileLease::Write, FileLease::Delegation(LogIndex(9))]);
    fixtures.finish();
}
