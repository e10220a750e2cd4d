//! The wire protocol: messages, their framing and their encoding. No I/O.
//!
//! A frame is a fixed header ([`frame`]), a message ([`codec`]: one version byte, then postcard) and raw payload bytes,
//! which encoding never copies. Its [`kind::Kind`] gives the type of the message.
//!
//! Compatibility: a released type never changes. New enum variants go at the end, and a process sends one only if the
//! peer's [`build::Build`] supports the variant's [`level::Level`]. A record that may gain fields has
//! [`extensions::Extensions`] as its last field. The golden tests hold the bytes of every release.
//!
//! The files are grouped by subject, and a folder imports only from those before it: `encoding`, `cluster`, `access`,
//! `sessions`, `volumes`, `schedules`, `storage`, `files`, `operations`, `service`. Users name a module without its
//! folder, as in `holdfast_wire::lease`.

mod access;
mod cluster;
mod encoding;
mod files;
mod operations;
mod schedules;
mod service;
mod sessions;
mod storage;
mod volumes;

pub use access::{authority, credential, refusals, retirement};
pub use cluster::{family, history, pools, reach};
pub use encoding::{build, codec, extensions, frame, kind, level};
pub use files::{
    acl, allocation, async_ops, blocks, changes, leased_query, lost_tail, namespace, rate_cap, resume, squash, touches,
};
pub use operations::{
    admin, encryption, events, health, hosts, launch, metadata_copy, revocations, shards, traffic, upgrade,
};
pub use schedules::{repositories, rival, rules_change, run_error, schedule, scheduler, standby};
pub use service::{compat, control, metadata, outside_writer, peer, permission, referral, reply, route};
pub use sessions::{end_reason, footprint, growth, guard, lease, lock, open, overwrites, predecessor, replay};
pub use storage::{
    audit, chunk, copy, disk_use, envelope, evidence, fences, group, inventory, loss, map, patch, quorum,
    service_terms, stamp,
};
pub use volumes::{branches, browsing, deletion, lineage, moves, places, rates, snapshot, volume};
