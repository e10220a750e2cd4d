//! The encoders and decoders of the largest messages, compiled once.
//!
//! The functions of [`codec`] are generic, so each crate that calls them compiles the code for every variant again.

use crate::admin::{AdminAnswer, AdminRequest};
use crate::codec::{self, CodecError};
use crate::metadata::{Answer, Envelope};
use bytes::Bytes;

/// A request to the metadata service or from an administrator, or its answer.
pub trait ControlMessage: Sized {
    /// As [`codec::encode`].
    fn encode(&self) -> Bytes;

    /// As [`codec::decode`].
    ///
    /// # Errors
    /// When `bytes` are not one such message.
    fn decode(bytes: &[u8]) -> Result<Self, CodecError>;
}

macro_rules! control_messages {
    ($($message:ty),*) => {$(
        impl ControlMessage for $message {
            fn encode(&self) -> Bytes {
                codec::encode(self)
            }

            fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
                codec::decode(bytes)
            }
        }
    )*};
}

control_messages!(Envelope, Answer, AdminRequest, AdminAnswer);
