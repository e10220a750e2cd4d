//! Stores the last map's metadata servers beside the data, because all configured ones may have been replaced.
//! Another copy is beside the certificate, for the start after the only disk was replaced.
//!
//! It is best effort: if the file is corrupt or cannot be written, the node uses only its configuration.

use crate::config::{Config, MetadataServer};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The dot keeps it out of the disk's own list of files.
const NAME: &str = ".metadata-servers.toml";

/// The file's content.
#[derive(Serialize, Deserialize)]
struct Kept {
    metadata: Vec<MetadataServer>,
}

/// The server list in each of a node's disk directories.
pub(crate) struct ServersFile {
    directories: Vec<PathBuf>,
    /// The copy beside the certificate.
    spare: Option<PathBuf>,
}

impl ServersFile {
    pub fn new(directories: Vec<PathBuf>) -> Self {
        Self { directories, spare: None }
    }

    /// Also uses the copy beside a node's certificate.
    pub fn with_spare(self, config: &Config) -> Self {
        Self { spare: Some(config.certificate.with_file_name(NAME)), ..self }
    }

    /// The servers to contact at a start: the configured ones, plus any others that the last map named.
    pub fn with(&self, configured: &[MetadataServer]) -> Vec<MetadataServer> {
        let mut all = configured.to_vec();
        let kept = self.directories.iter().find_map(|directory| read(&directory.join(NAME)));
        for server in kept.or_else(|| read(self.spare.as_ref()?)).unwrap_or_default() {
            if all.iter().all(|known| known.id != server.id) && holdfast_config::port(&server.address).is_some() {
                all.push(server);
            }
        }
        all
    }

    /// Atomically replaces the stored list.
    pub fn keep(&self, servers: Vec<MetadataServer>) {
        let text = match toml::to_string(&Kept { metadata: servers }) {
            Ok(text) => text,
            Err(error) => return tracing::warn!(%error, "cannot serialize the list of metadata servers"),
        };
        if let Some(spare) = &self.spare {
            // That directory may well be read-only, as in a pod.
            let _ = holdfast_durable::replace(spare, text.as_bytes());
        }
        for directory in &self.directories {
            if let Err(error) = holdfast_durable::replace(&directory.join(NAME), text.as_bytes()) {
                tracing::warn!(directory = %directory.display(), %error, "cannot save the list of metadata servers in this directory");
            }
        }
    }
}

fn read(path: &Path) -> Option<Vec<MetadataServer>> {
    let text = std::fs::read_to_string(path).ok()?;
    match toml::from_str::<Kept>(&text) {
        Ok(kept) => Some(kept.metadata),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot parse the saved list of metadata servers; ignoring it");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(id: u64, port: u16) -> MetadataServer {
        MetadataServer { id, address: format!("127.0.0.1:{port}") }
    }

    #[test]
    fn servers_from_the_last_map_are_added_to_the_configured_ones() {
        let directories = [tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory")];
        let file = ServersFile::new(directories.iter().map(|directory| directory.path().into()).collect());
        let configured = [server(1, 10), server(2, 20)];
        assert_eq!(file.with(&configured), configured);
        file.keep(vec![server(2, 21), server(4, 40)]);
        file.keep(vec![server(2, 21), server(5, 50)]);
        let all = [server(1, 10), server(2, 20), server(5, 50)];
        assert_eq!(file.with(&configured), all, "the newest list; of those configured the configured address");
        std::fs::write(directories[0].path().join(NAME), "metadata = 7").expect("written");
        assert_eq!(file.with(&configured), all, "another disk has it");
        std::fs::remove_file(directories[1].path().join(NAME)).expect("removed");
        assert_eq!(file.with(&configured), configured);
    }
}
