//! The messages of a mount that resumes with a footprint. Feature level 4.

use crate::{Fixtures, samples};
use holdfast_types::{FileName, InodeId, LogIndex, Sequence, Timestamp};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::footprint::{Contact, Footprint, LockName, SharedDirectory, SharedLog};
use holdfast_wire::metadata::{ClientRecord, Request};
use holdfast_wire::namespace::{LogEnd, Mutation, Outcome};
use holdfast_wire::replay::{Regain, Regained};
use holdfast_wire::resume::{Claim, Resume};

#[test]
fn footprints_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.4.0-footprints");
    let name = FileName::new(b"name").expect("valid");
    let time = Timestamp { seconds: 1, nanos: 2 };
    let footprint = Box::new(Footprint {
        contact: Contact { index: LogIndex(3), time },
        programs: vec![InodeId(4)],
        logs: vec![SharedLog { inode: InodeId(5), has_writers: true, commit: Some(Sequence(6)) }],
        directories: vec![SharedDirectory { inode: InodeId(7), names: vec![name.clone()] }],
        lock_names: vec![LockName {
            parent: InodeId(8),
            name,
            inode: InodeId(9),
            linked_at: Some(time),
            removal: Some(Sequence(10)),
        }],
        has_all_lock_names: true,
        extensions: Extensions::default(),
    });
    let resume = Resume {
        volume: samples::volume(),
        client: ClientRecord::default(),
        read_only: false,
        claim: Claim::default(),
    };
    let regain = Regain {
        origin: resume.claim.previous,
        batch: None,
        inodes: vec![InodeId(5)],
        if_volume_held: Vec::new(),
        entries: Vec::new(),
        written: Vec::new(),
    };
    fixtures.check("request.resume-v2", &Request::ResumeV2(Box::new(resume), footprint.clone()));
    fixtures.check("mutation.regain-shared", &Mutation::RegainShared(Box::new(regain), footprint));
    let regained = Regained { is_batch_applied: true, held_volume: false };
    let end = LogEnd { attributes: samples::attributes(), is_commit_applied: true };
    fixtures.check("outcome.regained-shared", &Outcome::RegainedShared(regained, vec![end]));
    fixtures.finish();
}
