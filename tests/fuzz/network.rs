//! The decoders that a peer can reach, each with the property that it must keep. The seeded tests in `main.rs` and the
//! coverage-guided targets in `guided/` both use them. Each returns whether the bytes were valid.

use holdfast_rpc::ca::Authority;
use holdfast_rpc::token::Token;
use holdfast_rpc::{PeerIdentity, Role, signing_request};
use holdfast_types::ClusterId;
use holdfast_wire::acl::Acl;
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::authority::Validity;
use holdfast_wire::build::Build;
use holdfast_wire::chunk::{ChunkAnswer, ChunkRequest};
use holdfast_wire::codec;
use holdfast_wire::frame::{HEADER_BYTES, Header};
use holdfast_wire::group::GroupMessage;
use holdfast_wire::metadata::{Answer, Envelope};
use holdfast_wire::peer::PeerMessage;
use holdfast_wire::reach::Locate;
use holdfast_wire::upgrade::TakeoverFailure;
use serde::{Serialize, de::DeserializeOwned};
use std::fmt::Debug;
use std::sync::LazyLock;

pub type Decoder = fn(&[u8]) -> bool;

/// Frames and messages, by the prefix of a golden message's name.
pub const MESSAGES: &[(&str, Decoder)] = &[
    ("envelope.", message::<Envelope>),
    ("answer.", message::<Answer>),
    ("chunk-request.", message::<ChunkRequest>),
    ("chunk-answer.", message::<ChunkAnswer>),
    ("group.", message::<GroupMessage>),
    ("peer.", message::<PeerMessage>),
    ("admin.request", message::<AdminRequest>),
    ("admin.", message::<AdminAnswer>),
    ("locate", message::<Locate>),
    ("mount-report", message::<TakeoverFailure>),
    ("header", header),
    ("acl", acl),
];

/// What a host that joins, or a Kubernetes node, sends or is given.
pub const CERTIFICATES: &[(&str, Decoder)] =
    &[("token", token), ("signing-request", request), ("application", application)];

fn message<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> bool {
    let Ok(read) = codec::decode::<T>(bytes) else { return false };
    let again: T = codec::decode(&codec::encode(&read)).expect("a decoded message round-trips");
    assert_eq!(read, again, "two readings of one message");
    true
}

/// The flags of a header.
const FLAGS: std::ops::Range<usize> = 10..12;

/// Decodes a header as it is, and with the checksum that a deliberate sender would give it.
fn header(bytes: &[u8]) -> bool {
    let Some(given) = bytes.first_chunk::<HEADER_BYTES>() else { return false };
    let mut summed = *given;
    let (fields, sum) = summed.split_at_mut(HEADER_BYTES - 4);
    sum.copy_from_slice(&holdfast_types::checksum::crc32(fields).to_le_bytes());
    assert!(Header::decode(given).is_err() || *given == summed, "a wrong checksum is accepted");
    Header::decode(&summed).is_ok_and(|header| {
        let encoded = header.encode();
        // A reader ignores the flag and the unused field, which the checksum follows.
        for kept in [0..FLAGS.start, FLAGS.end..HEADER_BYTES - 8] {
            assert_eq!(encoded[kept.clone()], summed[kept], "two readings of one header");
        }
        !Build::of_hello(&header).to_string().is_empty()
    })
}

fn acl(bytes: &[u8]) -> bool {
    Acl::parse(bytes).is_some_and(|list| {
        let (inherited, _) = list.with_mode(0o640).inherited(0o777);
        assert!(Acl::parse(&inherited.bytes()).is_some(), "a valid list became invalid");
        true
    })
}

fn token(bytes: &[u8]) -> bool {
    Token::parse(&String::from_utf8_lossy(bytes)).is_ok()
}

fn request(bytes: &[u8]) -> bool {
    signing_request::read(bytes).is_ok()
}

/// Signs a key and a clock reading that an applicant chose.
fn application(bytes: &[u8]) -> bool {
    static AUTHORITY: LazyLock<Authority> = LazyLock::new(|| Authority::create(ClusterId(7)).expect("an authority"));
    codec::decode::<holdfast_wire::authority::Application>(bytes).is_ok_and(|given| {
        let validity = Validity { issued: 1, lifetime: 90 * 86_400, wall: given.wall };
        AUTHORITY.sign(PeerIdentity { role: Role::Storage, id: 4 }, &given.public_key, Some(validity)).is_ok()
    })
}
