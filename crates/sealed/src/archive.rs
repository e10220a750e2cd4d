//! A folder of sparse files in one stream, which anyone can write with a cluster's public key.
//!
//! ```text
//! "holdfast sealed 1\n" | the cluster's key | the writer's key | record ... | the record `End`
//! record:   its length (4 bytes) | a `Record`, sealed under its position in the stream
//! ```
//! The writer makes a key pair for each archive, and agrees on a secret with the cluster's key by X25519. The cipher's key
//! is the SHA-256 of that secret and the head.
//!
//! Invariants:
//! * The writer keeps no key, so a host cannot read what it has written.
//! * A reader notices any changed, moved or missing record.

use crate::cipher::{Cipher, damaged, random_key};
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use holdfast_wire::codec;
use holdfast_wire::encryption::{Seal, SealingKey, SealingPair, SealingSecret};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// The archive's name in a folder of the quarantine.
pub const FILE_NAME: &str = "sealed";

const MAGIC: &[u8; 18] = b"holdfast sealed 1\n";
/// Bounds the memory of a writer and a reader.
const PIECE_BYTES_MAX: usize = 256 << 10;
/// A piece, with room for its name.
const RECORD_BYTES_MAX: usize = 2 * PIECE_BYTES_MAX;

#[derive(Serialize, Deserialize)]
enum Record {
    /// Starts the next file.
    File(String),
    /// Bytes of that file, at an offset.
    Piece(u64, Bytes),
    End,
}

/// Makes a random key pair.
pub fn new_pair() -> SealingPair {
    let private = SealingSecret(random_key());
    let public = private_key(&private).compute_public_key().expect("every private key has a public one");
    SealingPair { public: SealingKey(public.as_ref().try_into().expect("32 bytes")), private }
}

/// The secret that a pair shares with the owner of `other`. `None` if that is no valid key.
pub fn shared_secret(own: &SealingPair, other: SealingKey) -> Option<SealingSecret> {
    let other = UnparsedPublicKey::new(&X25519, other.0);
    agree(&private_key(&own.private), other, (), |secret| secret.try_into().map(SealingSecret).map_err(drop)).ok()
}

fn private_key(secret: &SealingSecret) -> PrivateKey {
    PrivateKey::from_private_key(&X25519, &secret.0).expect("any 32 bytes are a private key")
}

fn head(seal: Seal) -> Vec<u8> {
    [&MAGIC[..], &seal.recipient.0, &seal.sender.0].concat()
}

fn cipher(secret: &SealingSecret, seal: Seal) -> Cipher {
    Cipher::new(digest(&SHA256, &[&secret.0[..], &head(seal)].concat()).as_ref())
}

/// Writes an archive. Each method fails as its output does.
pub struct Writer<W> {
    output: W,
    cipher: Cipher,
    records: u64,
}

impl<W: Write> Writer<W> {
    /// Starts an archive that only the owner of `recipient` can open.
    pub fn new(mut output: W, recipient: SealingKey) -> io::Result<Self> {
        let own = new_pair();
        let secret = shared_secret(&own, recipient).ok_or_else(|| io::Error::other("the cluster's key is invalid"))?;
        let seal = Seal { recipient, sender: own.public };
        output.write_all(&head(seal))?;
        Ok(Self { output, cipher: cipher(&secret, seal), records: 0 })
    }

    /// Adds a file with these bytes at these offsets. Where two pieces overlap, the later one wins.
    pub fn add(&mut self, name: &str, pieces: &[(u64, Bytes)]) -> io::Result<()> {
        self.write(&Record::File(name.into()))?;
        for (offset, piece) in pieces {
            for start in (0..piece.len()).step_by(PIECE_BYTES_MAX) {
                let part = piece.slice(start..piece.len().min(start + PIECE_BYTES_MAX));
                self.write(&Record::Piece(offset + start as u64, part))?;
            }
        }
        Ok(())
    }

    /// Completes the archive, and returns the output, which the caller syncs.
    pub fn finish(mut self) -> io::Result<W> {
        self.write(&Record::End)?;
        Ok(self.output)
    }

    fn write(&mut self, record: &Record) -> io::Result<()> {
        let sealed = self.cipher.seal(self.records, &codec::encode(record));
        assert!(sealed.len() <= RECORD_BYTES_MAX, "a reader would refuse this record");
        self.records += 1;
        self.output.write_all(&(sealed.len() as u32).to_le_bytes())?;
        self.output.write_all(&sealed)
    }
}

/// Reads an archive.
pub struct Reader<R> {
    input: R,
    seal: Seal,
}

impl<R: Read> Reader<R> {
    /// Reads the head.
    ///
    /// # Errors
    /// If the input fails, or is no archive.
    pub fn new(mut input: R) -> io::Result<Self> {
        if read_array(&mut input)? != *MAGIC {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "it is no sealed archive of this release"));
        }
        let recipient = SealingKey(read_array(&mut input)?);
        let seal = Seal { recipient, sender: SealingKey(read_array(&mut input)?) };
        Ok(Self { input, seal })
    }

    /// What the cluster needs to compute this archive's secret.
    pub fn seal(&self) -> Seal {
        self.seal
    }

    /// Writes the files into a directory that has none of them, and returns their number. They are durable on return.
    ///
    /// # Errors
    /// If the archive is damaged, or I/O fails. What came before that point is in the directory.
    pub fn extract(mut self, secret: &SealingSecret, directory: &Path) -> io::Result<usize> {
        let cipher = cipher(secret, self.seal);
        let mut current: Option<File> = None;
        let mut files = 0;
        for number in 0.. {
            match self.record(&cipher, number)? {
                // Anyone can write an archive, so a name must not lead out of the directory.
                Record::File(name) if name.contains('/') => return Err(damaged()),
                Record::File(name) => {
                    let file = File::options().write(true).create_new(true).mode(0o600).open(directory.join(name))?;
                    current.replace(file).iter().try_for_each(File::sync_all)?;
                    files += 1;
                }
                Record::Piece(offset, bytes) => current.as_ref().ok_or_else(damaged)?.write_all_at(&bytes, offset)?,
                Record::End => break,
            }
        }
        current.iter().try_for_each(File::sync_all)?;
        File::open(directory)?.sync_all()?;
        Ok(files)
    }

    fn record(&mut self, cipher: &Cipher, number: u64) -> io::Result<Record> {
        let length = u32::from_le_bytes(read_array(&mut self.input)?) as usize;
        if length > RECORD_BYTES_MAX {
            return Err(damaged());
        }
        let mut sealed = vec![0; length];
        self.input.read_exact(&mut sealed)?;
        codec::decode(cipher.open(number, &mut sealed)?).map_err(|_| damaged())
    }
}

fn read_array<const BYTES: usize>(input: &mut impl Read) -> io::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    input.read_exact(&mut bytes).map(|()| bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive(recipient: SealingKey, name: &str) -> Vec<u8> {
        let mut writer = Writer::new(Vec::new(), recipient).unwrap();
        let pieces = [(5, vec![b'a'; PIECE_BYTES_MAX + 1].into()), (0, Bytes::from_static(b"a secret"))];
        writer.add(name, &pieces).unwrap();
        writer.finish().unwrap()
    }

    fn extract(archive: &[u8], pair: &SealingPair) -> io::Result<Vec<u8>> {
        let directory = tempfile::tempdir()?;
        let reader = Reader::new(archive)?;
        let secret = shared_secret(pair, reader.seal().sender).unwrap();
        reader.extract(&secret, directory.path())?;
        std::fs::read(directory.path().join("secret name"))
    }

    #[test]
    fn only_the_recipient_reads_an_archive_and_only_a_whole_one() {
        let pair = new_pair();
        let mut sealed = archive(pair.public, "secret name");
        assert!(!sealed.windows(6).any(|bytes| bytes == b"secret"));
        assert!(extract(&sealed, &pair).unwrap() == [&b"a secret"[..], &vec![b'a'; PIECE_BYTES_MAX - 2]].concat());
        assert!(extract(&sealed, &new_pair()).is_err());
        assert!(extract(&sealed[..sealed.len() - 22], &pair).is_err(), "the last record is missing");
        sealed[1000] ^= 1;
        assert!(extract(&sealed, &pair).is_err());
    }

    #[test]
    fn a_name_cannot_lead_out_of_the_directory() {
        let pair = new_pair();
        let outside = tempfile::tempdir().unwrap();
        let target = outside.path().join("file");
        assert!(extract(&archive(pair.public, target.to_str().unwrap()), &pair).is_err());
        assert!(!target.exists());
    }
}
