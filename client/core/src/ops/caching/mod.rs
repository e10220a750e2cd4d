//! What the mount and the kernel may cache, and how those caches stay current.
//!
//! | module | job |
//! | --- | --- |
//! | [`cache`] | keeps names, pages and files in step with answers and leases |
//! | [`leased_outcome`] | takes what the leader adds to the answer of a leased query |
//! | [`prefetch`] | lists directories in place of many lookups, and ahead of a walk |
//! | [`confirm`] | decides which fetches need a confirmation round |
//! | [`kernel`] | says what the kernel may cache, and for how long |
//! | [`growth`] | passes on other hosts' changes of the files that are open here |
//! | [`revalidate`] | keeps the kernel's pages of unchanged files when all leases end at once |

pub(super) mod cache;
pub(super) mod confirm;
pub(super) mod growth;
pub(crate) mod kernel;
pub(super) mod leased_outcome;
pub(super) mod prefetch;
pub(crate) mod revalidate;
