//! Compatibility: every later release decodes a release's messages, and encodes them to the same bytes.
//!
//! `fixtures/RELEASE.txt` holds one line per message that the release added: its name and its bytes in hexadecimal.
//! The file of a release never changes. For a new message, `HOLDFAST_WRITE_FIXTURES=1 cargo test -p holdfast-tests
//! --test compat` appends the missing line to the file of the current version.

mod authority;
mod browsing;
mod changes;
mod disk_cache;
mod encryption;
mod file_turns;
mod footprints;
mod held_names;
mod leased_queries;
mod level_2;
mod level_3;
mod level_4;
mod losses;
mod metadata_copies;
mod moved_servers;
mod moves;
mod overwrites;
mod places;
mod predecessors;
mod releases;
mod repositories;
mod reserves;
mod retirement;
mod revalidation;
mod samples;
mod schedules;
mod sets;
mod shards;
mod snapshot_groups;
mod snapshots;
mod standby;
mod takings;
mod timeline;
mod tokens;
mod variants;
mod writes;

use holdfast_wire::codec;
use serde::{Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use std::fmt::{Debug, Write as _};
use std::path::PathBuf;

struct Fixtures {
    /// The release that added these messages.
    release: &'static str,
    path: PathBuf,
    known: BTreeMap<String, String>,
    missing: Vec<String>,
    seen: usize,
}

impl Fixtures {
    fn load(release: &'static str) -> Self {
        let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("compat/fixtures/{release}.txt"));
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let known = text
            .lines()
            .filter_map(|line| line.split_once(' '))
            .map(|(name, bytes)| (name.to_owned(), bytes.to_owned()))
            .collect();
        Self { release, path, known, missing: Vec::new(), seen: 0 }
    }

    /// Checks that the stored bytes decode to `value`, and that `value` encodes to them.
    fn check<T: Serialize + DeserializeOwned + PartialEq + Debug>(&mut self, name: &str, value: &T) {
        let (release, bytes) = (self.release, codec::encode(value));
        let mut text = String::new();
        for byte in bytes.iter() {
            write!(text, "{byte:02x}").expect("writing to a string cannot fail");
        }
        self.seen += 1;
        let Some(kept) = self.known.get(name) else {
            self.missing.push(format!("{name} {text}"));
            return;
        };
        let old: Vec<u8> = (0..kept.len() / 2)
            .map(|i| u8::from_str_radix(&kept[2 * i..2 * i + 2], 16).expect("hexadecimal digits"))
            .collect();
        let read: T =
            codec::decode(&old).unwrap_or_else(|error| panic!("{name} of {release} does not decode: {error}"));
        assert_eq!(&read, value, "{name} of {release} decodes to a different value");
        assert_eq!(kept, &text, "{name} is encoded differently than in {release}: add a new variant instead");
    }

    fn finish(self) {
        if !self.missing.is_empty() && std::env::var_os("HOLDFAST_WRITE_FIXTURES").is_some() {
            let is_released =
                holdfast_tests::releases::all().iter().any(|release| self.release.starts_with(release.version));
            assert!(!is_released, "{} is released: add the sample to the current version", self.release);
            let mut text = std::fs::read_to_string(&self.path).unwrap_or_default();
            for line in &self.missing {
                writeln!(text, "{line}").expect("writing to a string cannot fail");
            }
            std::fs::write(&self.path, text).expect("fixtures are written");
            return;
        }
        let names: Vec<&str> = self.missing.iter().filter_map(|line| line.split(' ').next()).collect();
        assert!(names.is_empty(), "no fixture for {names:?}; see the top of this file");
        assert_eq!(self.seen, self.known.len(), "a fixture has no sample any more: old bytes must stay readable");
    }
}

#[test]
fn released_messages_keep_their_encoding() {
    let mut fixtures = Fixtures::load("0.1.0");
    for (name, request) in samples::requests() {
        fixtures.check(&format!("envelope.{name}"), &samples::envelope(request));
    }
    for (name, result) in samples::results() {
        fixtures.check(&format!("answer.{name}"), &samples::answer(result));
    }
    for (name, op) in samples::chunk_ops() {
        fixtures.check(&format!("chunk-request.{name}"), &samples::chunk_request(op));
    }
    for (name, answer) in samples::chunk_answers() {
        fixtures.check(&format!("chunk-answer.{name}"), &answer);
    }
    for (name, body) in samples::group_bodies() {
        fixtures.check(&format!("group.{name}"), &samples::group_message(body));
    }
    for (name, message) in samples::peer_messages() {
        fixtures.check(&format!("peer.{name}"), &message);
    }
    for (name, request) in samples::admin_requests() {
        fixtures.check(&format!("admin.{name}"), &request);
    }
    for (name, answer) in samples::admin_answers() {
        fixtures.check(&format!("admin.{name}"), &answer);
    }
    fixtures.finish();
}
