//! The metadata service's requests, which carry the other subjects, and who may send each.

pub mod compat;
pub mod control;
pub mod metadata;
pub mod outside_writer;
pub mod peer;
pub mod permission;
pub mod referral;
pub mod reply;
pub mod route;
