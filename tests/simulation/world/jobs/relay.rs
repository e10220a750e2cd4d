//! Hosts keep one file open, and use it strictly one after the other, as if they passed a token outside the file system.
//! No calls overlap, so each read has exactly one right result.
//!
//! In half of the jobs, all hosts also append to the file at full speed, and the token covers only its head.

use super::log::{Appends, LOG};
use super::process::{Exit, File, Process, Start, Stop, WRITE};
use super::round::Stage;
use crate::appends::{WORD, record};
use holdfast_types::InodeId;
use std::cell::RefCell;
use std::rc::Rc;

/// The bytes that the token covers: a few blocks.
const HEAD_BYTES: usize = 12 << 10;
const WORDS_MAX: u64 = 100;

/// The content that a file must have.
#[derive(Default)]
pub(super) struct Model(Vec<u8>);

impl Model {
    /// Makes a random write to the file and to the model.
    pub(super) async fn write(&mut self, process: &mut Process, file: File) -> Exit<()> {
        let data = record(process.round.next_number(), process.prng.between(1, WORDS_MAX));
        let start = process.prng.below((HEAD_BYTES - data.len()) as u64) as usize;
        let end = start + data.len();
        self.0.resize(self.0.len().max(end), 0);
        self.0[start..end].copy_from_slice(&data);
        process.write(file, start as u64, data).await
    }

    async fn truncate(&mut self, process: &mut Process, file: File) -> Exit<()> {
        let size = if process.prng.chance(1, 3) { 0 } else { process.prng.below(HEAD_BYTES as u64) };
        self.0.resize(size as usize, 0);
        process.truncate(file, size).await
    }

    pub(super) fn compare(&self, found: &[u8]) -> Result<(), String> {
        if found == self.0 {
            return Ok(());
        }
        let same = found.iter().zip(&self.0).take_while(|(found, written)| found == written).count();
        Err(format!("the {} bytes read differ at {same} from the {} written", found.len(), self.0.len()))
    }
}

/// The holder of the token takes the model out. One whose call fails never puts it back.
type Token = Rc<RefCell<Option<Model>>>;

pub(super) async fn run(process: &mut Process, directory: InodeId) -> Exit<()> {
    let head = record(process.round.next_number(), (HEAD_BYTES / WORD) as u64);
    process.save(directory, LOG, head.clone()).await?;
    let token = Rc::new(RefCell::new(Some(Model(head.to_vec()))));
    let (appends, has_appends) = (Appends::new(process.round.cast.len()), process.prng.chance(1, 2));
    for host in process.draw_hosts() {
        let (token, appends) = (token.clone(), appends.clone());
        let program = async move |process: &mut Process| take_part(process, directory, token, has_appends).await;
        process.spawn(host, Start::Early, program).await;
        if has_appends {
            let program = async move |process: &mut Process| appends.keep_appending(process, directory, false).await;
            process.spawn(host, Start::Early, program).await;
        }
    }

    process.await_audit().await?;
    let content = process.load(directory, LOG).await?;
    let (head, tail) = content.split_at(content.len().min(HEAD_BYTES));
    if let Some(model) = token.take().filter(|_| !process.round.has_failure()) {
        model.compare(head).map_err(Stop::Wrong)?;
    }
    appends.check(process, tail)
}

async fn take_part(process: &mut Process, directory: InodeId, token: Token, has_appends: bool) -> Exit<()> {
    let file = process.open(directory, LOG, WRITE).await?;
    while process.step().await {
        // Leave the appenders time to get turns.
        if has_appends && process.prng.chance(3, 4) {
            continue;
        }
        let awaited = token.clone();
        process.until(move |round| awaited.borrow().is_some() || round.stage.get() >= Stage::Stopping).await;
        let Some(mut model) = token.take() else { break };
        match process.prng.below(5) {
            0 if !has_appends => model.truncate(process, file).await?,
            0..3 => model.write(process, file).await?,
            _ => {
                let found = process.read(file, 0, HEAD_BYTES as u32).await?;
                // Without a lock, a reader may miss a fenced host's changes until it replays them (P3).
                if !process.round.has_fence() {
                    model.compare(&found).map_err(Stop::Wrong)?;
                }
            }
        }
        token.replace(Some(model));
    }
    Ok(())
}
