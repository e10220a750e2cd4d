//! Local directories as sources and sinks.

mod sink;
mod size;
mod source;

pub use sink::Destination;
pub use size::stored_bytes;
pub use source::{DirectorySource, FileSource};

use crate::volume::Answer;
use futures_util::FutureExt;
use std::io;

/// Runs system calls on a thread that may block.
fn blocking<'a, T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Answer<'a, T> {
    async move { Ok(tokio::task::spawn_blocking(work).await.map_err(io::Error::from)??) }.boxed()
}
