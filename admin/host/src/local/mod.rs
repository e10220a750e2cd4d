//! This machine: its files, addresses and services. Nothing here calls the cluster.
//!
//! | module | job |
//! | --- | --- |
//! | `host_dir` | the host's directory, its locks, and its record |
//! | `settings`, `address` | the addresses, disks and labels of its servers |
//! | `servers` | the servers' configurations and data directories |
//! | `admin_keys`, `mount_certificate` | the keys in `ca/`, `admin/` and `client/` |
//! | `services`, `drop_in` | the systemd units |
//! | `paths`, `updatedb` | paths in commands for the operator, and advice on `updatedb` |

pub mod address;
pub mod admin_keys;
pub mod disk_key;
pub mod drop_in;
pub mod host_dir;
pub mod mount_certificate;
pub mod paths;
pub mod roster_file;
pub mod servers;
pub mod services;
pub mod settings;
pub mod updatedb;
