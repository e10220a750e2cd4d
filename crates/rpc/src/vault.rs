//! Where a process keeps a renewed certificate, so that it has it after a restart.
//!
//! * A server never changes its configured files, which may be read-only. It writes certificate, key and authorities
//!   as one file, beside the configured certificate and into each data directory. One copy is enough.
//! * A copy names the configured certificate that it descends from. New configured files therefore override it.
//! * A client has no data directory, and may share its files with other processes. It keeps its key, and replaces the
//!   authorities before the certificate, so that the files fit together at every moment of a rotation.

use crate::ca::{self, Issued};
use crate::error::IdentityError;
use crate::files::{self, Files, PRIVATE, PUBLIC};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Separates the parts of a copy. PEM tools skip it, and show the certificate.
const SEPARATOR: &str = "\n#\n";
/// How long a file operation is waited for. A hung disk must not stop renewals.
const PATIENCE: Duration = Duration::from_secs(5);

/// The files of one process.
pub(crate) struct Vault {
    files: Files,
    /// A server's copies. Empty for a client.
    copies: Vec<PathBuf>,
    /// The number of the newest copy.
    serial: u64,
}

impl Vault {
    pub fn of_client(files: Files) -> Self {
        Self { files, copies: Vec::new(), serial: 0 }
    }

    /// `copies` are the paths in the server's data directories. Also returns the intact copies, newest first.
    pub fn of_server(files: Files, copies: Vec<PathBuf>) -> Result<(Self, Vec<Issued>), IdentityError> {
        let mut vault = Self::of_client(files);
        vault.keep_in(copies);
        let origin = origin(&vault.files.certificate)?;
        let parse = |path: &PathBuf| parse(&files::read(path).ok()?, &origin);
        let mut found: Vec<(u64, Issued)> = vault.copies.iter().filter_map(parse).collect();
        found.sort_by_key(|(serial, _)| std::cmp::Reverse(*serial));
        vault.serial = found.first().map_or(0, |(serial, _)| *serial);
        Ok((vault, found.into_iter().map(|(_, issued)| issued).collect()))
    }

    /// Sets the paths in a server's data directories.
    pub fn keep_in(&mut self, copies: Vec<PathBuf>) {
        self.copies = [self.files.certificate.with_extension("renewed.pem")].into_iter().chain(copies).collect();
    }

    /// What the configured files hold now.
    pub async fn configured(&self) -> Result<Issued, IdentityError> {
        let files = self.files.clone();
        blocking(&self.files.certificate, move || Issued::read(&files)).await
    }

    /// Durably saves `issued`.
    pub async fn save(&mut self, issued: &Issued) -> Result<(), IdentityError> {
        if self.copies.is_empty() {
            let files = self.files.clone();
            let issued = issued.clone();
            return blocking(&self.files.certificate, move || save_in_place(&files, &issued)).await;
        }
        self.serial += 1;
        let mut result = None;
        for path in &self.copies {
            let configured = self.files.certificate.clone();
            let to = path.clone();
            let serial = self.serial;
            let issued = issued.clone();
            let write = move || {
                let head = format!("{} {serial}", origin(&configured)?);
                let text = [head, issued.certificate, issued.key, issued.authority].join(SEPARATOR);
                files::replace(&to, text.as_bytes(), PRIVATE)
            };
            let written = blocking(path, write).await;
            result = result.filter(Result::is_ok).or(Some(written));
        }
        result.expect("a server has a copy")
    }
}

/// Identifies the configured certificate.
fn origin(certificate: &Path) -> Result<String, IdentityError> {
    ca::fingerprint(&files::read(certificate)?)
}

fn parse(text: &str, origin: &str) -> Option<(u64, Issued)> {
    let mut parts = text.splitn(4, SEPARATOR).map(str::to_owned);
    let serial = parts.next()?.strip_prefix(origin)?.trim().parse().ok()?;
    Some((serial, Issued { certificate: parts.next()?, key: parts.next()?, authority: parts.next()? }))
}

fn save_in_place(files: &Files, issued: &Issued) -> Result<(), IdentityError> {
    let found = Issued::read(files)?;
    if found.key != issued.key || found.generation() > issued.generation() {
        let path = files.certificate.display();
        return Err(IdentityError::Unfit(format!("{path} and its key were replaced since this process read them")));
    }
    files::replace(&files.authority, issued.authority.as_bytes(), PUBLIC)?;
    files::replace(&files.certificate, issued.certificate.as_bytes(), PUBLIC)
}

async fn blocking<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> Result<T, IdentityError> + Send + 'static,
) -> Result<T, IdentityError> {
    match tokio::time::timeout(PATIENCE, tokio::task::spawn_blocking(work)).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) | Err(_) => {
            Err(IdentityError::File { path: path.into(), source: std::io::ErrorKind::TimedOut.into() })
        }
    }
}
