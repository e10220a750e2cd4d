//! Feeds damaged bytes to every decoder of external input. Each must return an error or a message, and never panic or
//! loop forever.
//!
//! * The seeds are the golden messages of `tests/compat`, cut, flipped, spliced and stretched by a seeded generator.
//! * `corpus.txt` holds past findings, one per line (`decoder hexadecimal`), and is replayed first. A failure prints
//!   its line.
//! * A decoded message must round-trip through its own encoding, so that no message has two readings.
//! * The kernel is trusted, but every file of a mount depends on the process that decodes its requests. So the requests
//!   recorded for `fuse-client` are damaged in the same way, and every opcode gets random payloads.
//!
//! `HOLDFAST_TEST_LONG=1` runs a hundred times as many cases. `HOLDFAST_SEED=N` selects other cases.

mod network;

use bytes::Bytes;
use holdfast_client::ClusterFile;
use holdfast_fuse_client::device::{Operation, abi, decode as fuse_decode};
use holdfast_tests::command::repository;
use holdfast_tests::report::long;
use holdfast_types::prng::Prng;
use holdfast_wire::codec;
use holdfast_wire::frame::Header;
use network::{CERTIFICATES, Decoder, MESSAGES};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

/// Damaged variants per golden message.
const CASES: u64 = 300;

fn cluster_file(bytes: &[u8]) -> bool {
    ClusterFile::parse(&String::from_utf8_lossy(bytes), Path::new("cluster.toml")).is_ok()
}

fn metadata_config(bytes: &[u8]) -> bool {
    type Config = holdfast_metadata_server::config::Config;
    holdfast_config::parse::<Config>(&String::from_utf8_lossy(bytes), Path::new("config.toml")).is_ok()
}

fn storage_config(bytes: &[u8]) -> bool {
    type Config = holdfast_storage_server::config::Config;
    holdfast_config::parse::<Config>(&String::from_utf8_lossy(bytes), Path::new("config.toml")).is_ok()
}

/// Decodes a FUSE request. `long` selects the extended form of SETXATTR, which both sides may negotiate.
fn fuse_request(bytes: &[u8], long: bool) -> bool {
    let mut kept = 0;
    let mut keep = |data: &[u8]| {
        kept += data.len();
        Bytes::copy_from_slice(data)
    };
    let Ok(request) = fuse_decode::request(bytes, long, &mut keep) else { return false };
    // No decoded value is larger than its input, whatever length a field claims.
    let taken = match &request.operation {
        Operation::Write { data, .. } => data.len(),
        Operation::SetXattr { name, value, .. } => name.len() + value.len(),
        Operation::BatchForget(forgotten) => forgotten.len() * 16,
        Operation::Rename { name, to_name, .. } => name.len() + to_name.len(),
        Operation::Symlink { name, target } => name.len() + target.len(),
        Operation::Lookup { name } => name.len(),
        _ => 0,
    };
    assert!(kept.max(taken) <= bytes.len() - abi::IN_HEADER_BYTES, "{request:?} of {} bytes", bytes.len());
    true
}

fn fuse_short(bytes: &[u8]) -> bool {
    fuse_request(bytes, false)
}

fn fuse_long(bytes: &[u8]) -> bool {
    fuse_request(bytes, true)
}

fn fuse_init(bytes: &[u8]) -> bool {
    fuse_decode::header(bytes).is_some() && fuse_decode::init(bytes).is_some()
}

/// The decoders of input from the same host, by the prefix of a seed's name.
const LOCAL: &[(&str, Decoder)] = &[
    ("fuse.init", fuse_init),
    ("fuse.long", fuse_long),
    ("fuse.", fuse_short),
    ("cluster-file", cluster_file),
    ("metadata-config", metadata_config),
    ("storage-config", storage_config),
];

fn decoders() -> impl Iterator<Item = &'static (&'static str, Decoder)> {
    MESSAGES.iter().chain(CERTIFICATES).chain(LOCAL)
}

fn decoder(name: &str) -> Decoder {
    decoders().find(|(prefix, _)| name.starts_with(prefix)).unwrap_or_else(|| panic!("no decoder for {name}")).1
}

fn from_hex(text: &str) -> Vec<u8> {
    (0..text.len() / 2).map(|at| u8::from_str_radix(&text[2 * at..2 * at + 2], 16).expect("hexadecimal")).collect()
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Lines `name hexadecimal` of a file.
fn lines(path: &str) -> Vec<(String, Vec<u8>)> {
    let text = std::fs::read_to_string(repository().join(path)).expect("it is committed");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once(' ')).map(|(name, bytes)| (name.to_owned(), from_hex(bytes))).collect()
}

/// Requests recorded from a kernel, as pairs of lines: the bytes and their description. The description begins with
/// `long ` if SETXATTR had its extended form.
fn recorded() -> Vec<(String, Vec<u8>)> {
    let path = "fuse-client/src/device/testdata/requests.txt";
    let text = std::fs::read_to_string(repository().join(path)).expect("it is committed");
    let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
    let (pairs, _) = lines.as_chunks::<2>();
    pairs
        .iter()
        .map(|pair| {
            let said = pair[1].split([' ', '(']).next().unwrap_or_default();
            let decoder = match said {
                "Init" => "fuse.init",
                "long" => "fuse.long",
                _ => "fuse.short",
            };
            (decoder.to_owned(), from_hex(pair[0]))
        })
        .collect()
}

/// The golden messages of level 2, under the name of the first decoder that reads them, and those without a fixture.
fn newer_messages() -> Vec<(String, Vec<u8>)> {
    let named = |(_, bytes): (String, Vec<u8>)| {
        MESSAGES.iter().find(|(_, decode)| decode(&bytes)).map(|(prefix, _)| ((*prefix).to_owned(), bytes))
    };
    let mut seeds: Vec<_> = lines("tests/compat/fixtures/0.2.0.txt").into_iter().filter_map(named).collect();
    seeds.push(("acl".into(), holdfast_wire::acl::Acl::of_mode(0o750).granting(7, 6).bytes().to_vec()));
    seeds.push(("mount-report".into(), codec::encode(&"why").to_vec()));
    seeds
}

/// A token, a signing request and an application. Their keys are random, so a failure is replayed by its line.
fn enrolment() -> Vec<(String, Vec<u8>)> {
    use holdfast_rpc::ca::{Applicant, Authority};
    let who = holdfast_rpc::PeerIdentity { role: holdfast_rpc::Role::Client, id: u64::MAX };
    let bearer = Authority::create(holdfast_types::ClusterId(7)).expect("made").issue(who).expect("issued");
    let applicant = Applicant::new().expect("a key");
    vec![
        ("token".into(), holdfast_rpc::token::Token::encode(1, "h:1", &bearer).expect("encoded").into_bytes()),
        ("signing-request".into(), holdfast_rpc::signing_request::write(&applicant).expect("written").into_bytes()),
        ("application".into(), codec::encode(&applicant.application()).to_vec()),
    ]
}

/// The golden messages, configuration texts and kernel requests.
fn seeds() -> Vec<(String, Vec<u8>)> {
    let mut seeds = lines("tests/compat/fixtures/0.1.0.txt");
    seeds.extend(newer_messages());
    seeds.extend(enrolment());
    seeds.extend(recorded());
    let mut header = Header::new(holdfast_wire::frame::FrameKind::Request, holdfast_types::ClusterId(7), 9);
    header.describe(b"message", b"payload".len()).expect("short");
    seeds.push(("header".into(), header.encode().to_vec()));
    let tls = "[tls]\nauthority = \"a\"\ncertificate = \"c\"\nkey = \"k\"\n[[metadata]]\nid = 1\naddress = \"h:1\"\n";
    seeds.push(("cluster-file".into(), format!("cluster = \"7\"\n{tls}").into_bytes()));
    let server = "cluster = \"00000000000000000000000000000007\"\nid = 1\naddress = \"h:1\"\ncache = \"64 MiB\"\n\
                  slow-operation = \"1 s\"\nauthority = \"a\"\ncertificate = \"c\"\nkey = \"k\"\n";
    let metadata =
        "data = \"d\"\nreplicas = 1\ngroups = 8\nstorage-expected = 1\n[[servers]]\nid = 1\naddress = \"h:1\"\n";
    seeds.push(("metadata-config".into(), format!("{server}{metadata}").into_bytes()));
    let storage = "[[disks]]\nid = 1\npath = \"d\"\n[[metadata]]\nid = 1\naddress = \"h:1\"\n";
    seeds.push(("storage-config".into(), format!("{server}{storage}").into_bytes()));
    seeds
}

/// Applies several kinds of damage in turn.
fn damage(bytes: &mut Vec<u8>, other: &[u8], prng: &mut Prng) {
    for _ in 0..prng.between(1, 4) {
        let at = prng.below(bytes.len() as u64 + 1) as usize;
        match prng.below(7) {
            0 => bytes.truncate(at),
            1 if at < bytes.len() => bytes[at] ^= 1 << prng.below(8),
            2 if at < bytes.len() => bytes[at] = prng.below(256) as u8,
            // A length or number at its maximum.
            3 => drop(bytes.splice(at..at, [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01])),
            4 => drop(bytes.splice(at..at, (0..prng.below(9)).map(|_| 0x80).collect::<Vec<_>>())),
            5 => {
                let from = prng.below(other.len() as u64 + 1) as usize;
                bytes.truncate(at);
                bytes.extend(&other[from..]);
            }
            _ => bytes.extend((0..prng.below(40)).map(|_| prng.below(256) as u8)),
        }
    }
}

/// Decodes; a panic is reported with the line that replays it.
fn decode(name: &str, bytes: &[u8]) -> bool {
    catch_unwind(AssertUnwindSafe(|| decoder(name)(bytes)))
        .unwrap_or_else(|_| panic!("add this line to tests/fuzz/corpus.txt:\n{name} {}", to_hex(bytes)))
}

fn seed() -> u64 {
    holdfast_tests::report::seed_given().unwrap_or(1)
}

#[test]
fn corpus_cases_are_decoded_or_refused() {
    let corpus = lines("tests/fuzz/corpus.txt");
    assert!(corpus.len() > 5, "the corpus is there");
    for (name, bytes) in corpus {
        decode(&name, &bytes);
    }
}

/// With `HOLDFAST_WRITE_CORPUS=DIR`, also writes the seeds of each target under `DIR`.
#[test]
fn every_guided_decoder_has_a_valid_seed() {
    let seeds = seeds();
    for (target, table) in [("messages", MESSAGES), ("certificates", CERTIFICATES)] {
        for (selector, (prefix, decode)) in (0u8..).zip(table) {
            let own: Vec<_> = seeds.iter().filter(|(name, bytes)| name.starts_with(prefix) && decode(bytes)).collect();
            assert!(!own.is_empty(), "no seed for {prefix}");
            let Some(corpus) = std::env::var_os("HOLDFAST_WRITE_CORPUS") else { continue };
            let directory = Path::new(&corpus).join(target);
            std::fs::create_dir_all(&directory).expect("made");
            for (number, (_, bytes)) in own.into_iter().enumerate() {
                let input = [&[selector], bytes.as_slice()].concat();
                std::fs::write(directory.join(format!("{prefix}-{number}")), input).expect("written");
            }
        }
    }
}

#[test]
fn damaged_messages_are_decoded_or_refused() {
    let seeds = seeds();
    for (name, bytes) in &seeds {
        assert!(decode(name, bytes), "the undamaged {name} does not decode");
    }
    for (prefix, _) in LOCAL {
        assert!(seeds.iter().any(|(name, _)| name.starts_with(prefix)), "no seed for {prefix}");
    }
    let seed = seed();
    let mut prng = Prng::new(seed);
    let (mut read, mut refused) = (0u64, 0u64);
    for _ in 0..if long() { 100 * CASES } else { CASES } {
        for (name, golden) in &seeds {
            let mut bytes = golden.clone();
            let (_, other) = prng.pick(&seeds);
            damage(&mut bytes, other, &mut prng);
            if decode(name, &bytes) { read += 1 } else { refused += 1 }
        }
    }
    println!("seed {seed}: {read} read, {refused} refused");
    assert!(read > 100 && refused > 100, "the generator must produce valid and invalid cases: {read} and {refused}");
}

#[test]
fn random_fuse_requests_are_decoded_or_refused() {
    let seed = seed();
    let mut prng = Prng::new(seed);
    let (mut read, mut refused) = (0u64, 0u64);
    for _ in 0..if long() { 100 * CASES } else { CASES } {
        for opcode in (0..=abi::op::GREATEST + 2).chain([abi::op::CUSE_INIT, u32::MAX]) {
            let mut bytes: Vec<u8> = (0..abi::IN_HEADER_BYTES).map(|_| prng.below(256) as u8).collect();
            bytes[4..8].copy_from_slice(&opcode.to_ne_bytes());
            // Mix in small numbers: decoding gets further with a length that fits.
            let greatest = *prng.pick(&[1, 4, 32, 256]);
            bytes.extend((0..prng.below(200)).map(|_| prng.below(greatest) as u8));
            for name in ["fuse.short", "fuse.long", "fuse.init"] {
                if decode(name, &bytes) { read += 1 } else { refused += 1 }
            }
        }
    }
    println!("seed {seed}: {read} read, {refused} refused");
    assert!(read > 1000 && refused > 1000, "the generator must produce valid and invalid cases: {read} and {refused}");
}
