//! Random numbers for cluster ids and ports.

use std::io::Read;

/// 128 random bits from the kernel.
pub fn next_u128() -> std::io::Result<u128> {
    let mut bytes = [0; 16];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u128::from_le_bytes(bytes))
}
