//! The request for a turn at a file, its answers, and the guards of pages. Feature level 6.

use crate::Fixtures;
use holdfast_types::{InodeId, LogIndex};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::guard::{Guard, Intent};
use holdfast_wire::lease::{FileLease, FileUse, TurnTerms};
use holdfast_wire::metadata::Event;
use holdfast_wire::namespace::{Mutation, Outcome};

#[test]
fn turns_at_files_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.6.0-file-turns");
    let terms = TurnTerms { usage: FileUse::Buffer, is_contested: true };
    fixtures.check("mutation.take-file", &Mutation::TakeFile { inode: InodeId(7), terms });
    fixtures.check("file-uses", &vec![FileUse::Read, FileUse::Append, FileUse::Change]);
    let lease = FileLease::Turn { terms, has_other_writers: true };
    let pages = ByteRange::new(4096, 8192);
    let taken = Outcome::FileTaken { attributes: crate::samples::attributes(), lease, guarded: vec![pages] };
    fixtures.check("outcome.file-taken", &taken);
    fixtures.check("guard.pages", &Guard::Pages(vec![pages]));
    fixtures.check("guard.overwrites", &Guard::Overwrites);
    fixtures.check("event.turn-wanted", &Event::TurnWanted(InodeId(7)));
    fixtures.check("intent.pages", &Intent::Pages(pages));
    fixtures.check("mutation.honor-page-guards", &Mutation::HonorPageGuards);
    fixtures.check("file-leases", &vec![FileLease::Write, FileLease::Delegation(LogIndex(9))]);
    fixtures.finish();
}
