//! Stores the last map's metadata servers beside the data, because all configured ones may have been replaced.
//! Another copy is beside the certificate, for the start after the only disk was replaced.
//!
//! It is best effort: if the file is corrupt or cannot be written, the node uses only its configuration.

use crate::config::{Config, MetadataServer};
use crate::kept::{Format, KeptFile};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

const FILE: KeptFile<ServersRecord> = KeptFile::new(".metadata-servers.toml", Format::Toml);

/// The file's content.
#[derive(Serialize, Deserialize)]
struct ServersRecord {
    metadata: Vec<MetadataServer>,
}

/// The server list in each of a node's disk directories.
pub(crate) struct ServersFile {
    directories: Vec<PathBuf>,
    /// The certificate's directory, which has a further copy.
    spare: Option<PathBuf>,
}

impl ServersFile {
    pub fn new(directories: Vec<PathBuf>) -> Self {
        Self { directories, spare: None }
    }

    /// Also uses the copy beside a node's certificate.
    pub fn with_spare(self, config: &Config) -> Self {
        Self { spare: config.certificate.parent().map(PathBuf::from), ..self }
    }

    /// The servers to contact at a start: the configured ones, plus any others that the last map named.
    pub fn with(&self, configured: &[MetadataServer]) -> Vec<MetadataServer> {
        let mut all = configured.to_vec();
        let kept = self.directories.iter().chain(&self.spare).find_map(|directory| FILE.read(directory));
        for server in kept.into_iter().flat_map(|kept| kept.metadata) {
            if all.iter().all(|known| known.id != server.id) && holdfast_config::port(&server.address).is_some() {
                all.push(server);
            }
        }
        all
    }

    /// Atomically replaces the stored list.
    pub fn keep(&self, servers: Vec<MetadataServer>) {
        let kept = ServersRecord { metadata: servers };
        if let Some(spare) = &self.spare {
            // That directory may well be read-only, as in a pod.
            let _ = FILE.replace(spare, &kept);
        }
        for directory in &self.directories {
            FILE.save(directory, &kept);
        }
    }
}

/// The metadata servers that a node has last known of, from its directory on a disk, which must be unlocked.
pub fn last_known_servers(disk: &Path) -> Vec<MetadataServer> {
    ServersFile::new(vec![holdfast_datadir::store_of(disk)]).with(&[])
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
        std::fs::write(FILE.path(directories[0].path()), "metadata = 7").expect("written");
        assert_eq!(file.with(&configured), all, "another disk has it");
        std::fs::remove_file(FILE.path(directories[1].path())).expect("removed");
        assert_eq!(file.with(&configured), configured);
    }
}
