//! The steps that keep this host in line with its cluster. The commands, the agent and the restore share them.
//!
//! | module | job |
//! | --- | --- |
//! | `tokens`, `application` | makes a join token, and asks to join with one |
//! | `contact` | reports on this host, and finds out whether the machine is a copy |
//! | `credential` | fetches the certificate for its mounts |
//! | `metadata_server` | starts or stops the one that the roster assigns to it |
//! | `disks`, `stores`, `last_copy` | adds and removes disks, finds their data, and keeps the last copy of a block |
//! | `renumber`, `reconfigure` | works out new addresses, and puts them into effect |
//! | `start`, `growth` | starts the services, and says what the cluster still lacks |

pub mod application;
pub mod contact;
pub mod conversion;
pub mod credential;
pub mod disks;
pub mod growth;
pub mod last_copy;
pub mod metadata_server;
pub mod reconfigure;
pub mod renumber;
pub mod start;
pub mod stores;
pub mod tokens;
