//! The arguments about encryption at rest.

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use holdfast_datadir::Encryption;
use holdfast_wire::encryption::Fingerprint;
use std::path::PathBuf;

/// Where the key of the data directories comes from.
#[derive(Clone, Debug, Default, Args)]
pub struct DiskKeySource {
    /// The file with the key that encrypts the data directories: at least 32 bytes, raw, in hex or in base64.
    #[arg(long, value_name = "FILE", conflicts_with = "disk_key_command")]
    pub disk_key_file: Option<PathBuf>,
    /// A line of shell that prints that key. The servers run it at each start, and every hour.
    #[arg(long, value_name = "COMMAND")]
    pub disk_key_command: Option<String>,
}

/// How the data directories are encrypted.
#[derive(Clone, Debug, Default, Args)]
pub struct DiskEncryption {
    /// The key, for file systems that can encrypt.
    #[command(flatten)]
    pub source: DiskKeySource,
    /// Declare that the storage below the data directories encrypts, as cloud disks and ZFS may.
    #[arg(long)]
    pub disk_encrypted: bool,
}

impl DiskKeySource {
    /// The settings that these arguments ask for, if any.
    pub fn settings(&self) -> Result<Option<Encryption>> {
        let key_file = self.disk_key_file.as_deref().map(std::path::absolute).transpose().context("--disk-key-file")?;
        ensure!(key_file.as_ref().is_none_or(|file| file.to_str().is_some()), "--disk-key-file: use a name in UTF-8");
        let settings = Encryption { key_file, key_command: self.disk_key_command.clone(), ..Encryption::default() };
        Ok(Some(settings).filter(Encryption::has_source))
    }
}

impl DiskEncryption {
    /// The `former` settings with what is given. A source replaces the former one.
    pub fn over(&self, former: Option<&Encryption>) -> Result<Option<Encryption>> {
        let declared = self.disk_encrypted || former.is_some_and(|former| former.declared);
        let settings =
            self.source.settings()?.or_else(|| former.cloned()).or_else(|| declared.then(Encryption::default));
        Ok(settings.map(|settings| Encryption { declared, ..settings }))
    }

    /// Whether any of them is given.
    pub fn is_given(&self) -> bool {
        self.disk_encrypted || self.source.disk_key_file.is_some() || self.source.disk_key_command.is_some()
    }
}

/// Shows and changes the keys of encrypted data directories.
#[derive(Debug, Subcommand)]
pub enum DiskKeyCommand {
    /// Let every server read its key source now, and list each directory with the fingerprints of its keys.
    Status,
    /// Let the key that each server's source now supplies open its directories. It rewrites no data.
    ///
    /// A running server does not need its former key for that. Exits with 1 if a directory has not got its new key.
    Rotate,
    /// Stop a former key from opening any directory. It is refused while one has no other key, even on an absent host.
    ///
    /// Exits with 1 if a directory that cannot be reached still has the key.
    Retire {
        /// The key's fingerprint, as `status` shows it.
        fingerprint: Fingerprint,
    },
}
