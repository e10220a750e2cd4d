//! What all roles know of a cluster: its pools and families, and the addresses and histories of its servers.

pub mod family;
pub mod history;
pub mod pools;
pub mod reach;
pub(crate) mod space;
