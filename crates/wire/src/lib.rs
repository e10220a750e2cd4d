//! The wire protocol: messages, their framing and their encoding. No I/O.
//!
//! A frame is a fixed header ([`frame`]), a message ([`codec`]: one version byte, then postcard) and raw payload bytes,
//! which encoding never copies. Its [`kind::Kind`] gives the type of the message.
//!
//! Compatibility: a released type never changes. New enum variants go at the end, and a process sends one only if the
//! peer's [`build::Build`] supports the variant's [`level::Level`]. A record that may gain fields has
//! [`extensions::Extensions`] as its last field. The golden tests hold the bytes of every release.

pub mod acl;
pub mod admin;
pub mod allocation;
pub mod async_ops;
pub mod audit;
pub mod authority;
pub mod blocks;
pub mod branches;
pub mod build;
pub mod ceiling;
pub mod chunk;
mod client;
pub mod codec;
pub mod compat;
pub mod control;
pub mod copy;
pub mod credential;
mod cron;
pub mod deletion;
pub mod disk_use;
pub mod end_reason;
pub mod envelope;
pub mod events;
pub mod evidence;
pub mod extensions;
pub mod family;
pub mod fences;
pub mod footprint;
pub mod frame;
pub mod group;
pub mod growth;
pub mod guard;
pub mod health;
pub mod history;
pub mod hosts;
pub mod inventory;
mod key_range;
pub mod kind;
pub mod launch;
pub mod lease;
pub mod level;
pub mod lineage;
pub mod lock;
pub mod loss;
pub mod lost_tail;
pub mod map;
pub mod metadata;
pub mod moves;
pub mod namespace;
pub mod open;
pub mod outside_writer;
pub mod peer;
pub mod permission;
pub mod places;
pub mod pools;
pub mod rates;
pub mod reach;
pub mod referral;
pub mod refusals;
pub mod replay;
pub mod resume;
mod roles;
pub mod run_error;
pub mod schedule;
pub mod scheduler;
pub mod service_terms;
pub mod shards;
pub mod snapshot;
mod space;
pub mod squash;
pub mod standby;
mod status;
pub mod traffic;
pub mod upgrade;
mod volume;
