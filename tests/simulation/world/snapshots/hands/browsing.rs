//! Reads a snapshot as a mount's `.snapshots` does, while the operator deletes it.

use super::{Hands, unexpected};
use crate::snapshots::album::Member;
use crate::snapshots::image::{Image, windows};
use crate::snapshots::port::{Got, Want};
use crate::{Sim, VOLUME};
use holdfast_client_core::{Call, ClientError, OpenMode, Reply};
use holdfast_types::SessionId;
use holdfast_wire::browsing::{self, Browse};
use holdfast_wire::metadata::Request;

impl Hands {
    /// Makes the clients' volume show its snapshots.
    pub(crate) async fn switch_browsing_on(&mut self) -> Result<(), String> {
        loop {
            let mut facts = self.describe(VOLUME).await?;
            if browsing::is_on(&facts.labels) {
                return Ok(());
            }
            browsing::set(&mut facts.labels, true);
            let (volume, version, labels) = (facts.record.id, facts.labels_version, facts.labels);
            self.command(Request::LabelVolume { volume, version, labels }).await?;
        }
    }

    /// Opens a browser for one of the clients, has the snapshot deleted, and reads until the browser has ended. It is
    /// never unmounted, so the run gets stuck if it holds the deletion up.
    pub(crate) async fn read_while_deleted(&mut self, snapshot: &Member, image: &Image) -> Result<(), String> {
        let parents: Vec<SessionId> = self.with(|sim| sim.live_sessions()).await;
        if parents.is_empty() {
            return Ok(());
        }
        let browse = Browse { parent: *self.prng.pick(&parents), snapshot: snapshot.id };
        if self.on_browser(Want::Browse(browse)).await?.is_none() {
            return Ok(());
        }
        let id = snapshot.id;
        self.album().members.remove(&id);
        let delete = async move |mut hands: Hands| {
            hands.sleep(1, 500).await;
            hands.delete(id, None).await
        };
        self.with(move |sim| sim.spawn(delete)).await;
        while self.read_pieces(image).await?.is_some() {
            self.sleep(1, 20).await;
        }
        self.album().counts.browsers_ended += 1;
        Ok(())
    }

    /// Compares a piece of each file. `None` once the browser has ended.
    async fn read_pieces(&mut self, image: &Image) -> Result<Option<()>, String> {
        for (inode, node) in image.files() {
            let opened = self.on_browser(Want::Call(Call::Open { inode, mode: OpenMode::default() })).await?;
            let Some(Reply::Opened { handle, attributes, .. }) = opened else { return Ok(None) };
            let bytes = self.prng.pick(&windows(attributes.size)).clone();
            let (offset, length) = (bytes.start, bytes.end.saturating_sub(bytes.start));
            let read = Call::read(handle, offset, length as u32);
            let Some(Reply::Data(data)) = self.on_browser(Want::Call(read)).await? else { return Ok(None) };
            if data.into_bytes() != node.bytes(offset, length) {
                return Err(format!("a browser read other bytes in {bytes:?} of {inode} than its snapshot has"));
            }
            self.album().counts.browsed += u64::from(length > 0);
            self.on_browser(Want::Call(Call::Release { handle })).await?;
            self.with(Sim::empty_visitors_cache).await;
            self.sleep(1, 40).await;
        }
        Ok(self.on_browser(Want::Call(Call::Mount)).await?.map(drop))
    }

    /// `None` if the browser was refused or has ended.
    async fn on_browser(&self, want: Want) -> Result<Option<Reply>, String> {
        match self.port.want(want).await {
            Got::Reply(Ok(reply)) => Ok(Some(reply)),
            Got::Reply(Err(ClientError::SessionOver { .. } | ClientError::Refused { .. })) => Ok(None),
            Got::Reply(Err(error)) => Err(unexpected(error)),
            Got::Nothing | Got::Order(_) | Got::Answer(_) | Got::Done => unreachable!("a reply"),
        }
    }
}
