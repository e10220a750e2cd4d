//! Frames: a fixed header, a message, then raw payload bytes, which encoding never copies. No I/O.
//!
//! ```text
//!        0               4       6       8               (all numbers little-endian, no padding)
//!      0 │ magic "HFRM"  │version│ kind  │   checked first, so a foreign protocol is rejected at once
//!      8 │method │ flags │message length │   in bytes; the payload's length is at 80
//!     16 │ cluster id                    │   keeps clusters apart
//!     24 │                        (u128) │
//!     32 │ sender id                     │   keeps peers apart
//!     40 │ request id                    │   identifies the request on its connection; 0 for unanswered kinds
//!     48 │ deadline, µs left             │   counted from when the frame was sent; 0 is "none"
//!     56 │ trace id                      │   all zero: not traced
//!     64 │                        (u128) │
//!     72 │ span id                       │
//!     80 │payload length │ message crc   │   checksums last: the header's covers everything before it
//!     88 │ unused, 0     │ header crc    │
//!     96 │ message … │ payload …
//! ```
//!
//! Invariants:
//! * No length is trusted before the header's checksum is verified, and none exceeds [`limits::MESSAGE_BYTES_MAX`] or
//!   [`limits::PAYLOAD_BYTES_MAX`], so a reader never allocates more than that.
//! * A message has a checksum, and a payload has none: TLS covers it on the network, and block checksums cover file data
//!   from end to end. The only flag tells that to releases 0.1.0 and 0.2.0, which would otherwise verify the unused field.
//! * The first eight bytes mean the same in every version, so an unknown version is refused by its number.

use holdfast_types::{ClusterId, checksum::crc32, limits};
use zerocopy::little_endian::{U16, U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

#[cfg(test)]
mod tests;

/// The header's length, in bytes.
pub const HEADER_BYTES: usize = limits::FRAME_HEADER_BYTES as usize;
/// The version this build speaks.
pub const PROTOCOL_VERSION: u16 = 1;

const MAGIC: [u8; 4] = *b"HFRM";
/// The only flag. A reader refuses any other.
const PAYLOAD_UNSUMMED: u16 = 1;

/// What a frame is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u16)]
pub enum FrameKind {
    /// The first frame from either side. Identifies the peer (`method` is its role, `sender` its id) and its
    /// [`crate::build::Build`]. Has no message and no payload.
    Hello = 1,
    /// Expects a [`FrameKind::Response`] or a [`FrameKind::Failure`] with its request id.
    Request = 2,
    /// The answer to a request.
    Response = 3,
    /// The transport reports that a request will get no response. `method` is the reason.
    Failure = 4,
    /// Expects no response.
    OneWay = 5,
    /// The caller has cancelled `request`.
    Cancel = 6,
    /// A keep-alive.
    Alive = 7,
}

impl FrameKind {
    const fn from_u16(number: u16) -> Option<Self> {
        match number {
            1 => Some(Self::Hello),
            2 => Some(Self::Request),
            3 => Some(Self::Response),
            4 => Some(Self::Failure),
            5 => Some(Self::OneWay),
            6 => Some(Self::Cancel),
            7 => Some(Self::Alive),
            _ => None,
        }
    }
}

/// The trace that a request belongs to, from the application's system call to the last disk. All zero: none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TraceContext {
    /// The whole trace.
    pub trace: u128,
    /// The span that sent the frame.
    pub span: u64,
}

/// A decoded header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// What the frame is for.
    pub kind: FrameKind,
    /// The type of the message, which the layer above interprets: see [`crate::kind::Kind`].
    pub method: u16,
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The sender's id within its role.
    pub sender: u64,
    /// The request's id on its connection; 0 for kinds that are not answered.
    pub request: u64,
    /// Microseconds left to answer when the frame was sent; 0 is "no deadline".
    pub deadline_us: u64,
    /// Trace it belongs to.
    pub trace: TraceContext,
    /// Bytes of the message.
    pub message_length: u32,
    /// Bytes of the payload.
    pub payload_length: u32,
    /// CRC-32 of the message.
    pub message_sum: u32,
}

/// Why a frame cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The bytes are not the Holdfast protocol.
    #[error("not a Holdfast frame: it begins with {0:02x?}")]
    Magic([u8; 4]),
    /// A protocol version of another release.
    #[error("protocol version {theirs} is unknown here; this build speaks version {PROTOCOL_VERSION}")]
    Version {
        /// The frame's version.
        theirs: u16,
    },
    /// The header was damaged.
    #[error("frame header is damaged: sum {found:08x}, expected {expected:08x}")]
    HeaderSum {
        /// The computed checksum.
        found: u32,
        /// The checksum in the header.
        expected: u32,
    },
    /// A kind of frame that this build does not know.
    #[error("unknown frame kind {0}")]
    Kind(u16),
    /// A flag that this build does not know.
    #[error("unknown frame flags {0:#06x}")]
    Flags(u16),
    /// A message longer than allowed.
    #[error("message of {0} bytes is longer than {max}", max = limits::MESSAGE_BYTES_MAX)]
    MessageTooLong(u64),
    /// A payload longer than allowed.
    #[error("payload of {0} bytes is longer than {max}", max = limits::PAYLOAD_BYTES_MAX)]
    PayloadTooLong(u64),
    /// The message was damaged, or its length differs from the header's.
    #[error("message is damaged")]
    MessageSum,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Raw {
    magic: [u8; 4],
    version: U16,
    kind: U16,
    method: U16,
    flags: U16,
    message_length: U32,
    cluster: U128,
    sender: U64,
    request: U64,
    deadline_us: U64,
    trace: U128,
    span: U64,
    payload_length: U32,
    message_sum: U32,
    unused: U32,
    header_sum: U32,
}

const _: () = assert!(size_of::<Raw>() == HEADER_BYTES);
/// Bytes covered by the header's checksum.
const SUMMED_BYTES: usize = HEADER_BYTES - size_of::<u32>();

impl Header {
    /// A header for an empty frame.
    pub const fn new(kind: FrameKind, cluster: ClusterId, sender: u64) -> Self {
        Self {
            kind,
            method: 0,
            cluster,
            sender,
            request: 0,
            deadline_us: 0,
            trace: TraceContext { trace: 0, span: 0 },
            message_length: 0,
            payload_length: 0,
            message_sum: 0,
        }
    }

    /// Sets the lengths of a message and a payload, and the message's checksum.
    ///
    /// # Errors
    /// [`FrameError::MessageTooLong`], [`FrameError::PayloadTooLong`].
    pub fn describe(&mut self, message: &[u8], payload_length: usize) -> Result<(), FrameError> {
        check_lengths(message.len() as u64, payload_length as u64)?;
        // The limits fit into 32 bits: checked at compile time in `limits`.
        self.message_length = message.len() as u32;
        self.payload_length = payload_length as u32;
        self.message_sum = crc32(message);
        Ok(())
    }

    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut raw = Raw {
            magic: MAGIC,
            version: PROTOCOL_VERSION.into(),
            kind: (self.kind as u16).into(),
            method: self.method.into(),
            flags: PAYLOAD_UNSUMMED.into(),
            message_length: self.message_length.into(),
            cluster: self.cluster.0.into(),
            sender: self.sender.into(),
            request: self.request.into(),
            deadline_us: self.deadline_us.into(),
            trace: self.trace.trace.into(),
            span: self.trace.span.into(),
            payload_length: self.payload_length.into(),
            message_sum: self.message_sum.into(),
            unused: U32::ZERO,
            header_sum: U32::ZERO,
        };
        raw.header_sum = crc32(&raw.as_bytes()[..SUMMED_BYTES]).into();
        zerocopy::transmute!(raw)
    }

    /// Decodes a header. The lengths in a returned header are within the limits.
    ///
    /// # Errors
    /// Any [`FrameError`] except [`FrameError::MessageSum`].
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, FrameError> {
        let raw: &Raw = zerocopy::transmute_ref!(bytes);
        if raw.magic != MAGIC {
            return Err(FrameError::Magic(raw.magic));
        }
        if raw.version.get() != PROTOCOL_VERSION {
            return Err(FrameError::Version { theirs: raw.version.get() });
        }
        let found = crc32(&bytes[..SUMMED_BYTES]);
        let expected = raw.header_sum.get();
        if found != expected {
            return Err(FrameError::HeaderSum { found, expected });
        }
        let kind = FrameKind::from_u16(raw.kind.get()).ok_or(FrameError::Kind(raw.kind.get()))?;
        let flags = raw.flags.get();
        if flags & !PAYLOAD_UNSUMMED != 0 {
            return Err(FrameError::Flags(flags));
        }
        let header = Self {
            kind,
            method: raw.method.get(),
            cluster: ClusterId(raw.cluster.get()),
            sender: raw.sender.get(),
            request: raw.request.get(),
            deadline_us: raw.deadline_us.get(),
            trace: TraceContext { trace: raw.trace.get(), span: raw.span.get() },
            message_length: raw.message_length.get(),
            payload_length: raw.payload_length.get(),
            message_sum: raw.message_sum.get(),
        };
        check_lengths(header.message_length.into(), header.payload_length.into())?;
        Ok(header)
    }

    /// Checks the message that came with this header.
    ///
    /// # Errors
    /// [`FrameError::MessageSum`].
    pub fn check(&self, message: &[u8]) -> Result<(), FrameError> {
        if message.len() != self.message_length as usize || crc32(message) != self.message_sum {
            return Err(FrameError::MessageSum);
        }
        Ok(())
    }
}

fn check_lengths(message: u64, payload: u64) -> Result<(), FrameError> {
    if message > limits::MESSAGE_BYTES_MAX {
        return Err(FrameError::MessageTooLong(message));
    }
    if payload > limits::PAYLOAD_BYTES_MAX {
        return Err(FrameError::PayloadTooLong(payload));
    }
    Ok(())
}
