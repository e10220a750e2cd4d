//! Some hosts append to one log, and the others follow it. Each accepted record lands once, whole, and in its writer's
//! order. What a follower has read never changes.

use super::process::{APPEND, Exit, File, Process, READ, Start, Stop, Writers};
use crate::appends::{WORD, record, writer_of};
use bytes::Bytes;
use holdfast_types::InodeId;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

pub(super) const LOG: &str = "log";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    Begun,
    Accepted,
    Synced,
}

struct Append {
    host: usize,
    data: Bytes,
    progress: Progress,
}

/// The appends to one log.
#[derive(Clone)]
pub(super) struct Appends {
    writers: Writers,
    by_number: Rc<RefCell<BTreeMap<u64, Append>>>,
}

impl Appends {
    pub(super) fn new(writers: usize) -> Self {
        Self { writers: Writers::new(writers), by_number: Rc::default() }
    }

    /// Waits before a writer's next append. Returns false if it is to exit.
    pub(super) async fn step(&self, process: &mut Process) -> bool {
        process.step_among(&self.writers).await
    }

    /// Appends a new record, and returns it.
    pub(super) async fn append(&self, process: &Process, file: File, words: u64, is_synced: bool) -> Exit<Bytes> {
        let (host, number) = (process.host, process.round.next_number());
        let data = record(number, words);
        let note = |progress| self.by_number.borrow_mut().insert(number, Append { host, data: data.clone(), progress });
        note(Progress::Begun);
        process.write(file, 0, data.clone()).await?;
        note(Progress::Accepted);
        if is_synced {
            process.fsync(file).await?;
            note(Progress::Synced);
        }
        Ok(data)
    }

    /// A program that appends until the round ends.
    pub(super) async fn keep_appending(&self, process: &mut Process, directory: InodeId, reopens: bool) -> Exit<()> {
        let words_max = if process.round.is_limited { 500 } else { *process.prng.pick(&[4, 200]) };
        let syncs = process.prng.chance(1, 4);
        let mut file = process.open(directory, LOG, APPEND).await?;
        let (round, host) = (process.round.clone(), process.host);
        let has_left = &round.hosts[host].has_left_log;
        let mut opened = round.number.get();
        while self.step(process).await {
            let (words, is_synced) = (process.prng.between(1, words_max), syncs && process.prng.chance(1, 4));
            let (before, partners) = (round.number.get(), self.others(host, opened, Progress::Accepted));
            let is_beside_another = self.is_another_waiting(host);
            self.append(process, file, words, is_synced).await?;
            if reopens {
                // P4: it shares the log again once it has appended after each other writer since its open.
                let had_left = has_left.replace(true) && partners + 1 < self.writers.count();
                process.close(file).await?;
                file = process.open(directory, LOG, APPEND).await?;
                has_left.set(had_left || is_beside_another || self.others(host, before, Progress::Begun) > 0);
                opened = round.number.get();
            }
        }
        Ok(())
    }

    /// The number of other hosts with an append above `number` that has come as far as `progress`.
    fn others(&self, host: usize, number: u64, progress: Progress) -> usize {
        let appends = self.by_number.borrow();
        let later = appends.range(number + 1..).map(|(_, append)| append).filter(|append| append.progress >= progress);
        later.map(|append| append.host).filter(|other| *other != host).collect::<BTreeSet<_>>().len()
    }

    fn is_another_waiting(&self, host: usize) -> bool {
        self.by_number.borrow().values().any(|append| append.host != host && append.progress == Progress::Begun)
    }

    /// Checks the log's final content.
    pub(super) fn check(&self, process: &Process, content: &[u8]) -> Exit<()> {
        let appends = self.by_number.borrow();
        let is_due = |append: &Append| match append.progress {
            Progress::Begun => false,
            Progress::Accepted => process.round.keeps_changes(append.host),
            Progress::Synced => true,
        };
        let mut found: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
        let mut at = 0;
        while let Some(number) = content.get(at..at + WORD).map(writer_of) {
            match appends.get(&number) {
                Some(append) if content[at..].starts_with(&append.data) => {
                    let earlier = found.entry(append.host).or_default();
                    if let Some(last) = earlier.last().filter(|last| **last >= number) {
                        return Err(Stop::Wrong(format!("record {number} follows its writer's record {last}")));
                    }
                    earlier.push(number);
                    at += append.data.len();
                }
                // An append that has failed or was dropped may be torn.
                Some(append) if !is_due(append) => at += WORD,
                _ => return Err(Stop::Wrong(format!("the log has a part of record {number} at {at}"))),
            }
        }
        let has = |host, number| found.get(&host).is_some_and(|numbers| numbers.contains(number));
        match appends.iter().find(|(number, append)| is_due(append) && !has(append.host, number)) {
            Some((number, Append { host, progress, .. })) => {
                Err(Stop::Wrong(format!("the log lacks record {number} of host {host}, which was {progress:?}")))
            }
            None => Ok(()),
        }
    }
}

pub(super) async fn run(process: &mut Process, directory: InodeId) -> Exit<()> {
    process.save(directory, LOG, Bytes::new()).await?;
    let hosts = process.draw_hosts();
    let (writers, followers) = hosts.split_at(process.prng.between(1, hosts.len() as u64) as usize);
    let appends = Appends::new(writers.len());
    for host in writers {
        let (appends, reopens) = (appends.clone(), process.prng.chance(1, 4));
        let program = async move |process: &mut Process| appends.keep_appending(process, directory, reopens).await;
        process.spawn(*host, Start::Early, program).await;
    }
    let mut followed = Vec::new();
    for host in followers {
        let (seen, start) = (Rc::new(RefCell::new(Vec::new())), process.draw_start());
        followed.push(seen.clone());
        process.spawn(*host, start, async move |process| follow(process, directory, &seen).await).await;
    }
    process.await_audit().await?;
    let content = process.load(directory, LOG).await?;
    if followed.iter().any(|seen| !content.starts_with(&seen.borrow())) {
        return Err(Stop::Wrong("a follower has read bytes that the log no longer has".into()));
    }
    appends.check(process, &content)
}

async fn follow(process: &mut Process, directory: InodeId, seen: &RefCell<Vec<u8>>) -> Exit<()> {
    let file = process.open(directory, LOG, READ).await?;
    while process.step().await {
        let from = seen.borrow().len() as u64;
        let more = process.read_to_end(file, from).await?;
        seen.borrow_mut().extend(more);
    }
    Ok(())
}
