//! Calls that read a file's data.
//!
//! | module | job |
//! | --- | --- |
//! | [`read`] | reads, and the size that they need first |
//! | [`seek`] | `SEEK_DATA` and `SEEK_HOLE` |
//! | [`reread`] | keeps a writer's turns from restarting either for ever |
//! | [`small_files`] | fetches small files before a program opens them |
//! | [`atime`] | sets access times, and sends them to the service |

pub(crate) mod atime;
pub(super) mod read;
mod reread;
pub(super) mod seek;
pub(super) mod small_files;
