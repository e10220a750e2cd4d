//! The process's pool of buffers for large bodies and TLS records. Connections release idle buffers from their timers.

use holdfast_buffers::Buffers;
use std::sync::LazyLock;

/// Enough for the concurrent reads of a busy process.
const FREE_BYTES_MAX: usize = 32 << 20;

pub(crate) static POOL: LazyLock<Buffers> = LazyLock::new(|| Buffers::new(FREE_BYTES_MAX));
