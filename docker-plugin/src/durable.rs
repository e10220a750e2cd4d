//! The plugin's state files: JSON, replaced as a whole.

use serde::Serialize;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

/// Replaces a file durably. A crash leaves the old content or the new one.
pub(crate) fn replace(path: &Path, content: &impl Serialize) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(&serde_json::to_vec_pretty(content)?)?;
    file.sync_all()?;
    std::fs::rename(&new, path)?;
    File::open(path.parent().unwrap_or(path))?.sync_all()
}
