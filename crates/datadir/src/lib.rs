//! Opens a server's data directory, which the kernel's fscrypt may encrypt. All code that looks into one asks here.
//!
//! | module | holds |
//! | --- | --- |
//! | `keeper` | a running server's directories: their keys, the hourly reading, and the reports |
//! | `directory` | the layout of an encrypted directory, and the steps that create, convert and unlock one |
//! | `copy` | the verified copy of a conversion, and the overwriting of its original |
//! | `slots` | the file that holds a directory's key, wrapped by each of the operator's |
//! | `source`, `key` | where the operator's keys come from, and their forms |
//! | `device` | what lies below a file system |
//! | [`fscrypt`] | the kernel's calls |
//!
//! Invariants:
//! * A directory that cannot be unlocked is not written to.
//! * No key is logged, printed or sent. The types that hold one do not show it.

mod copy;
mod device;
mod directory;
mod error;
pub mod fscrypt;
mod keeper;
mod key;
mod slots;
mod source;

pub use copy::replace_secret;
pub use directory::{
    Layout, MARK, check, is_converted, is_converting, is_encrypted, is_leftover, is_readable, protection, release,
    store_of, unlock,
};
pub use error::Error;
pub use keeper::{Keeper, Place};
pub use source::Encryption;
