//! The plugin's state files: JSON, replaced as a whole.

use serde::Serialize;
use std::io;
use std::path::Path;

/// Replaces a file durably. A crash leaves the old content or the new one.
pub(crate) fn replace(path: &Path, content: &impl Serialize) -> io::Result<()> {
    holdfast_durable::replace(path, &serde_json::to_vec_pretty(content)?)
}
