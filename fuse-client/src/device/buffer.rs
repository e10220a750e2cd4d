//! The memory into which a serving thread reads requests.

use super::abi::{IN_HEADER_BYTES, REQUEST_BYTES_MAX};
use bytes::Bytes;
use std::io::IoSliceMut;

/// Size of a request buffer. The kernel requires space for the headers as well as the largest write.
pub const BUFFER_BYTES: usize = REQUEST_BYTES_MAX as usize + 4096;
/// The bytes of a write request before its data: the header and `fuse_write_in`.
pub const WRITE_HEAD_BYTES: usize = IN_HEADER_BYTES + 40;

/// A request as it was read.
#[derive(Debug)]
pub struct Received<'a> {
    /// The request, without `data`.
    pub bytes: &'a [u8],
    /// The data of a write, if it is already in memory that outlives the request.
    pub data: Option<Bytes>,
}

/// One thread's request buffer.
pub trait RequestBuffer {
    /// Forgets the last request, and returns the consecutive parts that take the next.
    fn prepare(&mut self) -> [IoSliceMut<'_>; 2];
    /// Takes the request of `length` bytes that was read into them.
    fn received(&mut self, length: usize) -> Received<'_>;
}

/// The buffer of a mount that no other worker will resume.
impl RequestBuffer for Vec<u8> {
    fn prepare(&mut self) -> [IoSliceMut<'_>; 2] {
        [IoSliceMut::new(self), IoSliceMut::new(&mut [])]
    }

    fn received(&mut self, length: usize) -> Received<'_> {
        Received { bytes: &self[..length], data: None }
    }
}
