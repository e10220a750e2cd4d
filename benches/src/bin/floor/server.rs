//! A server of the floor. It answers an append once the block is durable here and on its members.

use crate::link::{APPEND, BLOCK_BYTES, HEADER_BYTES, Link, Listener, READ};
use anyhow::{Context, Result, bail, ensure};
use rustix::fs::{Advice, OFlags, fadvise, fcntl_setfl};
use rustix::io::{ReadWriteFlags, pwritev2};
use std::fs::File;
use std::io::{ErrorKind, IoSlice, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The journal is a ring of this size, which is that of a segment of Holdfast's.
const JOURNAL_BYTES: usize = 16 << 20;

/// Aligned for direct I/O.
#[repr(align(4096))]
struct Block([u8; BLOCK_BYTES]);

/// Serves one connection until it ends. The members must be listening already.
pub fn run(directory: &Path, address: &str, members: &[&str]) -> Result<()> {
    let journal = create_journal(&directory.join(format!("{address}.journal")))?;
    let data = File::open(directory.join("data")).context("cannot open the file `data`")?;
    fadvise(&data, 0, None, Advice::DontNeed)?;
    fadvise(&data, 0, None, Advice::Random)?;
    let mut members: Vec<Link> = members.iter().map(|at| Link::connect(directory, at)).collect::<Result<_>>()?;
    let listener = Listener::bind(directory, address)?;
    println!("ready");
    let mut caller = listener.accept()?;
    let mut request = [0; HEADER_BYTES + BLOCK_BYTES];
    let mut block = Block([0; BLOCK_BYTES]);
    loop {
        match caller.receive(&mut request[..HEADER_BYTES]) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            other => other?,
        }
        let offset = u64::from_le_bytes(request[1..HEADER_BYTES].try_into()?);
        match request[0] {
            READ => {
                data.read_exact_at(&mut block.0, offset)?;
                caller.send(&block.0)?;
            }
            APPEND => {
                caller.receive(&mut request[HEADER_BYTES..])?;
                members.iter_mut().try_for_each(|member| member.send(&request))?;
                block.0.copy_from_slice(&request[HEADER_BYTES..]);
                let at = offset % JOURNAL_BYTES as u64;
                let written = pwritev2(&journal, &[IoSlice::new(&block.0)], at, ReadWriteFlags::DSYNC)?;
                ensure!(written == BLOCK_BYTES, "the journal took only {written} bytes");
                members.iter_mut().try_for_each(|member| member.receive(&mut [0]))?;
                caller.send(&[0])?;
            }
            other => bail!("a request of the unknown kind {other}"),
        }
    }
}

/// Fills the journal in advance, so that a write allocates nothing.
fn create_journal(path: &Path) -> Result<File> {
    let mut journal = File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
    journal.write_all(&vec![0; JOURNAL_BYTES])?;
    journal.sync_all()?;
    fadvise(&journal, 0, None, Advice::DontNeed)?;
    fcntl_setfl(&journal, OFlags::DIRECT).context("the directory's file system has no direct I/O")?;
    Ok(journal)
}
