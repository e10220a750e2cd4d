//! Frames, the encoding of messages, and the levels that say which messages a peer knows.

pub mod build;
pub mod codec;
pub mod extensions;
pub mod frame;
pub mod kind;
pub mod level;
pub(crate) mod range;
