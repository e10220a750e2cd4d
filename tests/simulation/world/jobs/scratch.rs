//! One host works in a file that it has unlinked, and reports its progress in another, which a second host reads. The
//! unlinked file keeps its content.

use super::process::{Exit, Process, Start, Stop, WRITE};
use super::relay::Model;
use crate::appends::record;
use bytes::Bytes;
use holdfast_types::InodeId;

pub(super) async fn run(process: &mut Process, directory: InodeId) -> Exit<()> {
    process.save(directory, "progress", Bytes::new()).await?;
    let hosts = process.draw_hosts();
    process.spawn(hosts[0], Start::Early, async move |process| work(process, directory).await).await;
    process
        .spawn(hosts[1], Start::Late, async move |process| process.load(directory, "progress").await.map(drop))
        .await;
    process.await_audit().await
}

async fn work(process: &mut Process, directory: InodeId) -> Exit<()> {
    let progress = process.open(directory, "progress", WRITE).await?;
    let file = process.create(directory, "scratch").await?;
    process.unlink(directory, "scratch").await?;
    let mut model = Model::default();
    while process.step().await {
        model.write(process, file).await?;
        process.write(progress, 0, record(process.round.next_number(), 1)).await?;
        if process.prng.chance(1, 10) {
            process.fsync(file).await?;
        }
    }
    let content = process.read_to_end(file, 0).await?;
    model.compare(&content).map_err(|reason| Stop::Wrong(format!("an unlinked file: {reason}")))
}
