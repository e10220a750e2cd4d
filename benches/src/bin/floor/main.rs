//! The floors of a random read and of a synced append: the least that a replicated FUSE file system with TLS must do.
//!
//! ```text
//! read:    FUSE READ ──▶ mount ──▶ first server: pread
//! append:  FUSE WRITE ─▶ mount keeps the block
//!          FUSE FSYNC ─▶ mount ──▶ first server ──▶ two more servers       each: one O_DIRECT write with RWF_DSYNC
//! ```
//!
//! Each process has one thread, makes blocking calls, and serves one request at a time. There is no index, checksum,
//! lease or timer, and no fault is survived. `benches/floors.py` starts the processes, and measures them and Holdfast.

mod link;
mod mount;
mod server;

use anyhow::{Result, bail};
use std::path::Path;

const USAGE: &str = "usage: floor serve DIRECTORY ADDRESS [MEMBER-ADDRESS...]
       floor mount DIRECTORY ADDRESS MOUNT-POINT
The processes share DIRECTORY, whose file `data` is the one that is read. `cargo xtask bench --floors` runs them.";

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["serve", directory, address, members @ ..] => server::run(Path::new(directory), address, members),
        ["mount", directory, address, point] => mount::run(Path::new(directory), address, Path::new(point)),
        _ => bail!("{USAGE}"),
    }
}
