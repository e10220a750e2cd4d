//! Checks, in bounded memory, that the last chunk of every file without holes exists.
//!
//! ```text
//! chunks of all groups ── files whose end exists ──┐
//! a metadata server's table ── all its files ──────┴▶ 65,536 XOR sums ── if not 0 ──▶ check its files one by one
//! ```
//!
//! Each side XORs a file's hash into one sum, so the sum is 0 when both sides list the same files. Concurrent writes
//! make the sides differ; that only causes a few more files to be checked individually.

use crate::chunks::Suspect;
use crate::end_sums::EndSums;
use holdfast_admin::common::SERVER_TIMEOUT;
use holdfast_admin::progress::Progress;
use holdfast_client::Cluster;
use holdfast_types::{InodeId, ServerId, VolumeId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, WholeFile};

/// Files per request.
const FILES_PER_REQUEST: u32 = 10_000;
/// Maximum number of files to check individually. More means that much data is missing or is being written.
const UNSEEN_MAX: usize = 10_000;
/// Attempts to fetch one page.
const ATTEMPTS: u32 = 4;

/// Files to check individually, and the number of files beyond the limit.
#[derive(Default)]
struct Unseen {
    files: Vec<WholeFile>,
    more: u64,
}

impl Unseen {
    fn add(&mut self, file: WholeFile) {
        if self.files.len() < UNSEEN_MAX {
            self.files.push(file);
        } else {
            self.more += 1;
        }
    }
}

/// Returns the last chunks still missing after an individual check, and the number of files beyond `UNSEEN_MAX`.
/// `shards` has the servers of each shard of volumes.
pub(super) async fn missing(
    cluster: &Cluster,
    shards: &[Vec<ServerId>],
    groups: u32,
    mut seen: EndSums,
) -> Result<(Vec<Suspect>, u64), String> {
    let mut sources = Vec::new();
    for servers in shards {
        sources.push(source(cluster, servers).await?);
    }
    let each = async |what: &mut dyn FnMut(WholeFile)| {
        for server in &sources {
            let mut at = Some((VolumeId(0), InodeId(0)));
            while let Some(after) = at {
                let (files, next) = page(cluster, *server, after, FILES_PER_REQUEST).await?;
                files.into_iter().for_each(&mut *what);
                at = next;
            }
        }
        Ok::<_, String>(())
    };
    each(&mut |file| seen.toggle(&file)).await?;
    if seen == EndSums::default() {
        return Ok((Vec::new(), 0));
    }
    let mut unseen = Unseen::default();
    let mut collect_suspect = |file: WholeFile| {
        if seen.is_suspect(&file) {
            unseen.add(file);
        }
    };
    each(&mut collect_suspect).await?;
    let Unseen { files: unseen, more } = unseen;
    let progress = Progress::new("file ends");
    let mut missing = Vec::new();
    for (number, file) in unseen.iter().enumerate() {
        let mut suspect = Suspect::of_end(cluster, groups, file);
        // On an error, keep the suspect for a later recheck.
        if suspect.recheck().await.unwrap_or(true) {
            missing.push(suspect);
        }
        progress.at(0, number as u64 + 1, unseen.len() as u64);
    }
    progress.end();
    Ok((missing, more))
}

/// The first of a shard's servers that lists files.
async fn source(cluster: &Cluster, servers: &[ServerId]) -> Result<ServerId, String> {
    let mut refusal = "no metadata server answers".to_owned();
    for server in servers {
        match page(cluster, *server, (VolumeId(0), InodeId(0)), 1).await {
            Ok(_) => return Ok(*server),
            Err(reason) => refusal = format!("metadata server {}: {reason}", server.0),
        }
    }
    Err(refusal)
}

async fn page(
    cluster: &Cluster,
    server: ServerId,
    after: (VolumeId, InodeId),
    limit: u32,
) -> Result<(Vec<WholeFile>, Option<(VolumeId, InodeId)>), String> {
    for _ in 0..ATTEMPTS {
        match cluster.ask_server(server, AdminRequest::ListFiles { after, limit }, SERVER_TIMEOUT).await {
            Some(AdminAnswer::Files { files, next }) => return Ok((files, next)),
            Some(AdminAnswer::Refused(reason)) => return Err(reason),
            Some(other) => return Err(format!("it sent an unexpected response: {other:?}")),
            None => {}
        }
    }
    Err("it does not answer".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::Generation;

    fn file(inode: u64) -> WholeFile {
        WholeFile { volume: VolumeId(1), inode: InodeId(inode), generation: Generation(1), size: 9 }
    }

    #[test]
    fn individual_checks_are_bounded_and_the_rest_counted() {
        let mut unseen = Unseen::default();
        for inode in 0..UNSEEN_MAX as u64 + 3 {
            unseen.add(file(inode));
        }
        assert_eq!((unseen.files.len(), unseen.more), (UNSEEN_MAX, 3));
    }
}
