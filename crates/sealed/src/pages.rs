//! A temporary file of numbered pages, encrypted with a random key that exists only in memory.
//!
//! ```text
//! slot:   the number of its write (8 bytes, from 1) | the page | its tag (16 bytes)
//! ```
//! Invariant: each write has a number of its own, so a page that is written again never repeats a key stream.

use crate::cipher::{Cipher, TAG_BYTES, random_key};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const NUMBER_BYTES: usize = 8;

/// Pages of one size in a file. A page that was never written holds zeros.
pub struct Pages {
    file: File,
    cipher: Cipher,
    page_bytes: usize,
    writes: u64,
}

impl Pages {
    /// Takes an empty file.
    pub fn new(file: File, page_bytes: usize) -> Self {
        Self { file, cipher: Cipher::new(&random_key()), page_bytes, writes: 0 }
    }

    /// The file, which holds only ciphertext.
    pub fn file(&mut self) -> &mut File {
        &mut self.file
    }

    /// Writes a whole page. Nothing is durable.
    ///
    /// # Errors
    /// What the file system reports. The page is unreadable then.
    pub fn write(&mut self, number: u64, page: &[u8]) -> io::Result<()> {
        assert_eq!(page.len(), self.page_bytes, "a slot holds a whole page");
        self.writes += 1;
        let slot = [&self.writes.to_le_bytes()[..], &self.cipher.seal(self.writes, page)].concat();
        self.file.write_all_at(&slot, number * slot.len() as u64)
    }

    /// Reads a whole page.
    ///
    /// # Errors
    /// What the file system reports, or that the page is damaged.
    pub fn read(&self, number: u64, page: &mut [u8]) -> io::Result<()> {
        let mut slot = vec![0; NUMBER_BYTES + self.page_bytes + TAG_BYTES];
        let offset = number * slot.len() as u64;
        let is_beyond_end = match self.file.read_exact_at(&mut slot, offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => true,
            read => read.map(|()| false)?,
        };
        let (write, sealed) = slot.split_first_chunk_mut::<NUMBER_BYTES>().expect("a slot begins with a number");
        match u64::from_le_bytes(*write) {
            write if write == 0 || is_beyond_end => page.fill(0),
            write => page.copy_from_slice(self.cipher.open(write, sealed)?),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_read_back_and_the_file_never_shows_or_repeats_them() -> io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let mut pages = Pages::new(file.reopen()?, 8);
        pages.write(2, b"a secret")?;
        let first = std::fs::read(file.path())?;
        pages.write(2, b"a secret")?;
        let second = std::fs::read(file.path())?;
        assert!(!second.windows(6).any(|bytes| bytes == b"secret"));
        assert_ne!(first[72..80], second[72..80]);
        for (number, expected) in [(0, &[0; 8]), (2, b"a secret"), (3, &[0; 8])] {
            let mut page = [1; 8];
            pages.read(number, &mut page)?;
            assert_eq!(&page, expected);
        }
        file.as_file().write_all_at(&[!second[75]], 75)?;
        assert_eq!(pages.read(2, &mut [0; 8]).unwrap_err().kind(), io::ErrorKind::InvalidData);
        Ok(())
    }
}
