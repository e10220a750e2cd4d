//! AES-256-GCM with numbered messages.
//!
//! Invariant: a caller never seals two messages with one key and one number.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use std::io;

/// What sealing adds to a message.
pub(crate) const TAG_BYTES: usize = 16;

pub(crate) fn random_key() -> [u8; 32] {
    let mut key = [0; 32];
    aws_lc_rs::rand::fill(&mut key).expect("the system has a source of randomness");
    key
}

pub(crate) struct Cipher(LessSafeKey);

impl Cipher {
    pub fn new(key: &[u8]) -> Self {
        Self(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("32 bytes")))
    }

    /// Encrypts a message, and appends its tag.
    pub fn seal(&self, number: u64, message: &[u8]) -> Vec<u8> {
        let mut sealed = Vec::with_capacity(message.len() + TAG_BYTES);
        sealed.extend_from_slice(message);
        self.0.seal_in_place_append_tag(nonce(number), Aad::empty(), &mut sealed).expect("a message is short enough");
        sealed
    }

    /// Decrypts a message in place, and returns it without its tag.
    pub fn open<'a>(&self, number: u64, sealed: &'a mut [u8]) -> io::Result<&'a mut [u8]> {
        self.0.open_in_place(nonce(number), Aad::empty(), sealed).map_err(|_| damaged())
    }
}

pub(crate) fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is damaged")
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&number.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}
