//! Calls on names: lookups, creates, opens, removals and renames.
//!
//! | module | job |
//! | --- | --- |
//! | [`lookup`] | reads names and attributes, and replies to namespace calls |
//! | [`open`] | creates and opens files |
//! | [`open_wait`] | lets a call wait until another host's open is out of its way |
//! | [`remove`] | unlink, rmdir and rename |
//! | [`async_ops`] | answers a change locally under write leases, and commits it later |
//! | [`footprint`] | notes how the mount uses files and names, for the end of its session |

pub(super) mod async_ops;
pub(super) mod footprint;
pub(super) mod lookup;
pub(super) mod open;
pub(super) mod open_wait;
pub(super) mod remove;
