//! A stream that is written once and then read at any offset, in an encrypted file without a name.

use super::space::temporary_pages;
use holdfast_sealed::Pages;
use std::io;
use std::ops::Range;

/// Large, because it is written and read in order.
const PAGE_BYTES: usize = 64 << 10;

/// Bytes that wait to be backed up. Unlike the collections, it fails if its file does.
pub struct Spool {
    pages: Pages,
    pages_written: u64,
    /// The bytes after those pages.
    tail: Vec<u8>,
}

impl Spool {
    /// An empty one in the [temporary directory](super::temporary_directory).
    ///
    /// # Errors
    /// If no file can be made there.
    pub fn new() -> io::Result<Self> {
        Ok(Self { pages: temporary_pages(PAGE_BYTES)?, pages_written: 0, tail: Vec::new() })
    }

    pub(crate) fn length(&self) -> u64 {
        self.pages_written * PAGE_BYTES as u64 + self.tail.len() as u64
    }

    pub(crate) fn metadata(&mut self) -> io::Result<std::fs::Metadata> {
        self.pages.file().metadata()
    }

    pub(crate) fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        assert!(range.end <= self.length(), "a read ends within the stream");
        let first = range.start / PAGE_BYTES as u64;
        let mut bytes = Vec::new();
        for number in first..range.end.div_ceil(PAGE_BYTES as u64) {
            if number == self.pages_written {
                bytes.extend_from_slice(&self.tail);
            } else {
                let start = bytes.len();
                bytes.resize(start + PAGE_BYTES, 0);
                self.pages.read(number, &mut bytes[start..])?;
            }
        }
        bytes.drain(..(range.start % PAGE_BYTES as u64) as usize);
        bytes.truncate((range.end - range.start) as usize);
        Ok(bytes)
    }
}

impl io::Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.tail.len() == PAGE_BYTES {
            self.pages.write(self.pages_written, &self.tail)?;
            self.pages_written += 1;
            self.tail.clear();
        }
        let taken = bytes.len().min(PAGE_BYTES - self.tail.len());
        self.tail.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn any_range_reads_as_it_was_written() {
        let page = PAGE_BYTES;
        for length in [2 * page, 2 * page + 7] {
            let bytes: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let mut spool = Spool::new().unwrap();
            spool.write_all(&bytes).unwrap();
            assert_eq!(spool.length(), length as u64);
            for range in [0..length, 3..9, page - 1..page + 1, page..length, length - 1..length] {
                assert!(spool.read(range.start as u64..range.end as u64).unwrap() == bytes[range]);
            }
        }
    }
}
