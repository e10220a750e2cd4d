//! The state that the steps share, and their way to the metadata service.
//!
//! | module | job |
//! | --- | --- |
//! | [`mount`] | the whole state of a mount |
//! | [`context`] | its owners in groups, and which steps may change what |
//! | [`requester`] | sends a call's request, or acts in the service's stead under a lease |
//! | [`purpose`] | the tags that say which step continues when an answer arrives |
//! | [`batch`] | when a batch of directory operations or size commits leaves |

pub(super) mod batch;
pub(super) mod context;
pub(crate) mod mount;
pub(super) mod purpose;
pub(super) mod requester;
