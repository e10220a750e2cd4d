//! The mount of the floor, with two files. `data` takes reads of one block, and `log` one block for each `fsync`.
//!
//! The offsets within requests and replies are those of `<linux/fuse.h>`.

use crate::link::{APPEND, BLOCK_BYTES, HEADER_BYTES, Link, READ};
use anyhow::{Context, Result};
use rustix::io::Errno;
use rustix::mount::MountFlags;
use std::ffi::CString;
use std::fs::File;
use std::io::IoSlice;
use std::os::fd::AsRawFd;
use std::path::Path;

mod op {
    pub const LOOKUP: u32 = 1;
    pub const FORGET: u32 = 2;
    pub const GETATTR: u32 = 3;
    pub const OPEN: u32 = 14;
    pub const READ: u32 = 15;
    pub const WRITE: u32 = 16;
    pub const FSYNC: u32 = 20;
    pub const INIT: u32 = 26;
    pub const INTERRUPT: u32 = 36;
    pub const BATCH_FORGET: u32 = 42;
}

const ROOT: u64 = 1;
const DATA: u64 = 2;
const LOG: u64 = 3;
const IN_HEADER_BYTES: usize = 40;
const OUT_HEADER_BYTES: usize = 16;
const WRITE_IN_BYTES: usize = 40;
/// The kernel refuses a smaller buffer for requests.
const REQUEST_BYTES: usize = 8192;
const FOPEN_DIRECT_IO: u32 = 1;
/// How long the kernel may keep names and attributes.
const VALID_SECONDS: u64 = 3600;

struct Mount {
    server: Link,
    data_bytes: u64,
    log_bytes: u64,
    /// The request that the next `fsync` sends.
    append: Vec<u8>,
}

/// Mounts, and serves until the unmount.
pub fn run(directory: &Path, address: &str, point: &Path) -> Result<()> {
    let data_bytes = std::fs::metadata(directory.join("data")).context("cannot find the file `data`")?.len();
    let mut mount = Mount { server: Link::connect(directory, address)?, data_bytes, log_bytes: 0, append: Vec::new() };
    let device = File::options().read(true).write(true).open("/dev/fuse").context("cannot open /dev/fuse")?;
    let options = CString::new(format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd()))?;
    rustix::mount::mount("floor", point, "fuse", MountFlags::NOATIME, &*options)
        .context("cannot mount; run as root")?;
    println!("ready");
    let mut request = [0; REQUEST_BYTES];
    let mut reply = Vec::new();
    loop {
        let length = match rustix::io::read(&device, &mut request) {
            Err(Errno::NODEV) => return Ok(()),
            other => other?,
        };
        let opcode = u32::from_ne_bytes(field(&request, 4));
        if matches!(opcode, op::FORGET | op::BATCH_FORGET | op::INTERRUPT) {
            continue;
        }
        let inode = u64::from_ne_bytes(field(&request, 16));
        reply.clear();
        let refusal = mount.serve(opcode, inode, &request[IN_HEADER_BYTES..length], &mut reply)?;
        let mut header = [0; OUT_HEADER_BYTES];
        header[..4].copy_from_slice(&((OUT_HEADER_BYTES + reply.len()) as u32).to_ne_bytes());
        header[4..8].copy_from_slice(&refusal.map_or(0, |errno| -errno.raw_os_error()).to_ne_bytes());
        header[8..].copy_from_slice(&request[8..16]);
        rustix::io::writev(&device, &[IoSlice::new(&header), IoSlice::new(&reply)])?;
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the kernel sends whole structures")
}

/// Appends a structure that has 64-bit fields, and then 32-bit ones.
fn put(reply: &mut Vec<u8>, wide: &[u64], narrow: &[u32]) {
    reply.extend(wide.iter().flat_map(|number| number.to_ne_bytes()));
    reply.extend(narrow.iter().flat_map(|number| number.to_ne_bytes()));
}

impl Mount {
    /// Fills `reply`, or returns the error that the caller gets.
    fn serve(&mut self, opcode: u32, inode: u64, body: &[u8], reply: &mut Vec<u8>) -> Result<Option<Errno>> {
        let is_block = || u32::from_ne_bytes(field(body, 16)) as usize == BLOCK_BYTES;
        match opcode {
            // Protocol 7.22, whose reply ends with the largest write.
            op::INIT => put(reply, &[], &[7, 22, 0, 0, 0, BLOCK_BYTES as u32]),
            op::LOOKUP => {
                let found = match body {
                    b"data\0" => DATA,
                    b"log\0" => LOG,
                    _ => return Ok(Some(Errno::NOENT)),
                };
                put(reply, &[found, 0, VALID_SECONDS, VALID_SECONDS], &[0, 0]);
                self.put_attributes(found, reply);
            }
            op::GETATTR => {
                put(reply, &[VALID_SECONDS], &[0, 0]);
                self.put_attributes(inode, reply);
            }
            op::OPEN => put(reply, &[0], &[FOPEN_DIRECT_IO, 0]),
            op::READ if inode == DATA && is_block() => {
                let mut request = [READ; HEADER_BYTES];
                request[1..].copy_from_slice(&u64::from_ne_bytes(field(body, 8)).to_le_bytes());
                self.server.send(&request)?;
                reply.resize(BLOCK_BYTES, 0);
                self.server.receive(reply)?;
            }
            op::WRITE if inode == LOG && is_block() && self.append.is_empty() => {
                self.append.push(APPEND);
                self.append.extend_from_slice(&self.log_bytes.to_le_bytes());
                self.append.extend_from_slice(&body[WRITE_IN_BYTES..]);
                self.log_bytes += BLOCK_BYTES as u64;
                put(reply, &[], &[BLOCK_BYTES as u32, 0]);
            }
            op::FSYNC if !self.append.is_empty() => {
                self.server.send(&self.append)?;
                self.server.receive(&mut [0])?;
                self.append.clear();
            }
            op::FSYNC => {}
            op::READ | op::WRITE => return Ok(Some(Errno::INVAL)),
            _ => return Ok(Some(Errno::NOSYS)),
        }
        Ok(None)
    }

    fn put_attributes(&self, inode: u64, reply: &mut Vec<u8>) {
        let size = if inode == LOG { self.log_bytes } else { self.data_bytes };
        let mode = if inode == ROOT { 0o040_700 } else { 0o100_600 };
        put(reply, &[inode, size, 0, 0, 0, 0], &[0, 0, 0, mode, 1, 0, 0, 0, BLOCK_BYTES as u32, 0]);
    }
}
