//! Bytes at any offset, initially zero: a cache of pages in front of an encrypted file without a name.

use holdfast_sealed::Pages;
use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::path::PathBuf;

/// Small, because most accesses are random and need some dozen bytes.
const PAGE_BYTES: usize = 1024;
const FRAMES: u64 = 512;

type Page = Box<[u8; PAGE_BYTES]>;

struct Frame {
    number: u64,
    is_dirty: bool,
    page: Page,
}

#[derive(Default)]
pub struct Space {
    /// A page can only be in the frame whose position is its number modulo [`FRAMES`].
    frames: Vec<Option<Frame>>,
    backing: Backing,
}

/// The pages that are in no frame.
#[derive(Default)]
struct Backing {
    file: Option<Pages>,
    has_failed: bool,
    /// The pages that were evicted after a write had failed.
    unwritten: HashMap<u64, Page>,
}

/// Where large temporary files go. `/tmp` is often in memory.
pub fn temporary_directory() -> PathBuf {
    let is_chosen = std::env::var_os("TMPDIR").is_some_and(|directory| !directory.is_empty());
    if is_chosen { std::env::temp_dir() } else { "/var/tmp".into() }
}

/// Makes a temporary file. It is always encrypted, because it holds the names of files.
pub(super) fn temporary_pages(page_bytes: usize) -> io::Result<Pages> {
    Ok(Pages::new(tempfile::tempfile_in(temporary_directory())?, page_bytes))
}

/// Splits `length` bytes at `offset` by page: its number, the offset in it, and the range of those bytes.
fn pieces(offset: u64, length: usize) -> impl Iterator<Item = (u64, usize, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let at = offset + done as u64;
        let start = done;
        let within = (at % PAGE_BYTES as u64) as usize;
        done = length.min(start + PAGE_BYTES - within);
        (start < length).then_some((at / PAGE_BYTES as u64, within, start..done))
    })
}

impl Space {
    pub fn read(&mut self, offset: u64, into: &mut [u8]) {
        for (number, within, range) in pieces(offset, into.len()) {
            let length = range.len();
            into[range].copy_from_slice(&self.frame(number).page[within..within + length]);
        }
    }

    pub fn write(&mut self, offset: u64, bytes: &[u8]) {
        for (number, within, range) in pieces(offset, bytes.len()) {
            let frame = self.frame(number);
            frame.page[within..within + range.len()].copy_from_slice(&bytes[range]);
            frame.is_dirty = true;
        }
    }

    fn frame(&mut self, number: u64) -> &mut Frame {
        let at = (number % FRAMES) as usize;
        if self.frames.len() <= at {
            self.frames.resize_with(at + 1, || None);
        }
        if let Some(evicted) = self.frames[at].take_if(|frame| frame.number != number) {
            self.backing.keep(evicted);
        }
        self.frames[at].get_or_insert_with(|| self.backing.load(number))
    }
}

impl Backing {
    fn keep(&mut self, frame: Frame) {
        if !frame.is_dirty {
            return;
        }
        if !self.has_failed
            && let Err(error) = self.write(&frame)
        {
            let directory = temporary_directory();
            tracing::warn!(%error, ?directory, "cannot write a temporary file, so more memory is used; set TMPDIR");
            self.has_failed = true;
        }
        if self.has_failed {
            self.unwritten.insert(frame.number, frame.page);
        }
    }

    fn write(&mut self, frame: &Frame) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(temporary_pages(PAGE_BYTES)?),
        };
        file.write(frame.number, &frame.page[..])
    }

    fn load(&mut self, number: u64) -> Frame {
        if let Some(page) = self.unwritten.remove(&number) {
            return Frame { number, is_dirty: true, page };
        }
        let mut page = Box::new([0; PAGE_BYTES]);
        if let Some(Err(error)) = self.file.as_ref().map(|file| file.read(number, &mut page[..])) {
            panic!("cannot read a temporary file in {}: {error}", temporary_directory().display())
        }
        Frame { number, is_dirty: false, page }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_survive_their_eviction_even_if_the_file_becomes_unwritable() {
        let mut space = Space::default();
        let stride = FRAMES * PAGE_BYTES as u64;
        let offset = |number: u8| u64::from(number) * stride + 1000;
        for number in 0..4 {
            space.write(offset(number), &[number; 100]);
        }
        assert!(space.backing.unwritten.is_empty() && space.frames.len() == 2);
        let file = space.backing.file.as_mut().unwrap().file();
        let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(file));
        assert!(!std::fs::read(&path).unwrap().windows(20).any(|bytes| bytes == [1; 20]), "the file is plain");
        *file = std::fs::File::open(path).unwrap();
        for number in 2..6 {
            space.write(offset(number), &[number + 10; 100]);
        }
        for (number, expected) in [0, 1, 12, 13, 14, 15, 0].into_iter().enumerate().cycle().take(14) {
            let mut found = [99; 100];
            space.read(offset(number as u8), &mut found);
            assert_eq!(found, [expected; 100]);
        }
        assert!(space.backing.has_failed);
    }
}
