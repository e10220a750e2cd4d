//! Collections that grow with the number of files. Each keeps 512 KiB in memory, and the rest in a temporary file.
//! Every such file is encrypted with a key that only this process has.
//!
//! Like those of the standard library, they return no errors: what cannot be written stays in memory, and a temporary
//! file that cannot be read back causes a panic.

mod log;
mod map;
mod sorted;
mod space;
mod spool;

pub use log::Log;
pub use map::{Inodes, Map, Set};
pub use sorted::{Sorted, Sorter};
pub use space::temporary_directory;
pub use spool::Spool;

#[cfg(test)]
mod tests;
