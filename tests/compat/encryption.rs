//! The reports on encrypted directories, and the requests about their keys.

use crate::Fixtures;
use holdfast_types::{DiskId, NodeId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::authority::Holder;
use holdfast_wire::build::Build;
use holdfast_wire::compat::without_later_fields;
use holdfast_wire::encryption::{
    BlankPlainDisks, Directories, Directory, DiskKeyRequest, Fingerprint, KeyAction, Protection, Seal, SealingKey,
    SealingSecret,
};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::map::ClusterMap;

#[test]
fn messages_about_disk_keys_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.5.0-encryption");
    let key = Fingerprint([1, 2, 3, 4, 5, 6, 7, 8]);
    let directory = |protection| Directory {
        disk: Some(DiskId(2)),
        path: "/srv".into(),
        protection,
        keys: vec![key],
        is_locked: true,
        problem: Some("no key".into()),
        is_beside_key: false,
    };
    let all = [Protection::Plain, Protection::Fscrypt, Protection::DmCrypt, Protection::Declared, Protection::Unknown];
    let report = Directories {
        server: Holder::Storage(NodeId(3)),
        stamp: 4,
        wants_encryption: true,
        supplied: vec![key],
        source_error: Some("denied".into()),
        directories: all.map(directory).into(),
        extensions: Default::default(),
    };
    for (name, request) in [
        ("admin.report-directories", DiskKeyRequest::Report(report.clone().into())),
        ("admin.list-directories", DiskKeyRequest::List),
        ("admin.check-disk-key", DiskKeyRequest::Keys(KeyAction::Check)),
        ("admin.rotate-disk-key", DiskKeyRequest::Keys(KeyAction::Rotate)),
        ("admin.retire-disk-key", DiskKeyRequest::Keys(KeyAction::Retire(key))),
    ] {
        fixtures.check(name, &AdminRequest::DiskKeys(request));
    }
    fixtures.check("admin.directories", &AdminAnswer::Directories(vec![report]));
    fixtures.finish();
}

#[test]
fn messages_about_sealing_keys_keep_their_encoding_and_reach_no_earlier_release() {
    let mut fixtures = Fixtures::load("0.6.0-sealing");
    let seal = Seal { recipient: SealingKey([1; 32]), sender: SealingKey([2; 32]) };
    fixtures.check("admin.unseal", &AdminRequest::DiskKeys(DiskKeyRequest::Unseal(seal)));
    fixtures.check("admin.unsealed", &AdminAnswer::Unsealed(SealingSecret([3; 32])));
    fixtures.check("extension.blank-plain-disks", &Extensions::default().with(&BlankPlainDisks(vec![DiskId(4)])));
    let map = ClusterMap { extensions: Extensions::default().with(&seal.recipient), ..ClusterMap::default() };
    fixtures.check("map-sealing-key", &map);
    fixtures.finish();
    assert_eq!(without_later_fields(&Build::RELEASE_0_5, &map), Some(ClusterMap::default()));
    assert_eq!(without_later_fields(&Build::THIS, &map), None);
}
