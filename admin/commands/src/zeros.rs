//! `holdfast volume accept-zeros`: turns the given-up blocks of a volume and its snapshots into holes.
//!
//! Each round lists the blocks and has the shard's leader change them, until a listing finds none. A version that another
//! volume reads too is first split among its readers, so that the other volume keeps its errors.

use crate::common::{LEADER_TIMEOUT, ask_map};
use crate::lost::{self, GivenUpPages};
use crate::names;
use crate::output::Output;
use anyhow::{Result, ensure};
use holdfast_client::Cluster;
use holdfast_types::{ChunkKey, GroupRange, SetId, VolumeId, escape};
use holdfast_wire::loss::{ACCEPTED_MAX, LossRequest};
use holdfast_wire::metadata::Request;
use holdfast_wire::volume::VolumeRecord;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The pause between two rounds.
const PAUSE: Duration = Duration::from_millis(200);
/// How long the rounds may find the same number of chunks.
const PATIENCE: Duration = Duration::from_mins(1);

/// Returns once the storage nodes list no given-up block that the volume or its snapshots read.
pub async fn accept(cluster: &Cluster, volume: &VolumeRecord, output: Output) -> Result<()> {
    let map = ask_map(cluster).await?;
    let kept = crate::salvage::kept(cluster, &map).await?;
    ensure!(
        kept.iter().all(|(group, _)| group.set() != SetId::of(volume.family())),
        "a disk has returned with given-up blocks, which it would then delete. First take them back, or add --drop: \
         holdfast admin storage salvage"
    );
    let send = async |cleared: &[ChunkKey], forked: &[ChunkKey]| {
        let request =
            LossRequest::AcceptZeros { volume: volume.id, cleared: cleared.to_vec(), forked: forked.to_vec() };
        cluster.request(Request::Loss(Box::new(request)), LEADER_TIMEOUT).await
    };
    send(&[], &[]).await?;
    let mut files = BTreeSet::new();
    let mut progress = (0, Instant::now());
    loop {
        let Round { cleared, forked } = Round::list(cluster, volume).await?;
        let left = cleared.len() + forked.len();
        if left == 0 {
            break;
        }
        if left != progress.0 {
            progress = (left, Instant::now());
        }
        ensure!(progress.1.elapsed() < PATIENCE, "{left} chunks are left; see `holdfast status`, and try again");
        for chunks in forked.chunks(ACCEPTED_MAX) {
            send(&[], chunks).await?;
        }
        for chunks in cleared.chunks(ACCEPTED_MAX) {
            send(chunks, &[]).await?;
        }
        files.extend(cleared.iter().map(|chunk| chunk.inode));
        tokio::time::sleep(PAUSE).await;
    }
    let name = escape::name(&volume.name);
    let text = match files.len() {
        0 => format!("volume {name} and its snapshots have no given-up data"),
        count => format!("the given-up data of {count} files in volume {name} and its snapshots now reads as zeros"),
    };
    output.print(&json!({ "volume": volume.name, "files": files.len() }), text)
}

/// See [`LossRequest::AcceptZeros`].
#[derive(Default)]
struct Round {
    cleared: Vec<ChunkKey>,
    forked: Vec<ChunkKey>,
}

impl Round {
    async fn list(cluster: &Cluster, volume: &VolumeRecord) -> Result<Self> {
        let map = ask_map(cluster).await?;
        let snapshots = names::snapshots_of(cluster, volume.id).await?;
        let own: BTreeSet<VolumeId> = snapshots.iter().map(|snapshot| snapshot.id).chain([volume.id]).collect();
        let mut round = Self::default();
        let mut pages = GivenUpPages::new(&map, GroupRange::of(volume.family(), map.formed()).ids());
        while let Some(mut page) = pages.next(cluster, LEADER_TIMEOUT).await? {
            page.retain(|lost| lost.chunk.volume == volume.family());
            for (lost, readers) in page.iter().zip(lost::readers_of(cluster, &page).await?) {
                match readers.iter().filter(|(member, _)| own.contains(member)).count() {
                    0 => {}
                    accepting if accepting == readers.len() => round.cleared.push(lost.chunk),
                    _ => round.forked.extend(readers.iter().map(|(_, layer)| lost.chunk.at(*layer))),
                }
            }
        }
        Ok(round)
    }
}
