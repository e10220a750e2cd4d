//! Who a caller is: certificates, credentials and roles.

pub mod authority;
pub mod credential;
pub mod refusals;
pub mod retirement;
pub(crate) mod roles;
