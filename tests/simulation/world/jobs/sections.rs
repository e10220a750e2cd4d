//! Critical sections: programs on several hosts take one lock, read some values, decide, and write some.
//!
//! The job draws the kind of lock, and for each value how it is stored. Nothing is synced unless by chance, and no
//! program breaks a lock. The lock's next holder must see all that was done under it.

mod mutex;
mod value;

use super::process::{Exit, Process, Start, Stop};
use holdfast_sim::check::{Section, sections_are_serial};
use holdfast_types::InodeId;
use mutex::Mutex;
use std::cell::RefCell;
use std::rc::Rc;
use value::Value;

/// Each section, with its host.
type History = RefCell<Vec<(usize, Section)>>;

pub(super) async fn run(process: &mut Process, directory: InodeId) -> Exit<()> {
    let mutex = Mutex::make(process, directory).await?;
    let mut values = Vec::new();
    for key in 0..process.prng.between(1, 3) {
        values.push(Value::make(process, directory, key).await?);
    }
    let history = Rc::new(History::default());
    let others_start = process.draw_start();
    for (at, host) in process.draw_hosts().into_iter().enumerate() {
        let (mutex, history, mut values) = (mutex.clone(), history.clone(), values.clone());
        // A host that writes other files than the silent one gives the leader no reason to refuse the replay.
        for value in &mut values {
            value.is_written = process.prng.chance(if at == 0 { 3 } else { 1 }, 4);
        }
        let start = if at == 0 { Start::Early } else { others_start };
        process.spawn(host, start, async move |process| take_part(process, mutex, values, &history).await).await;
    }

    process.await_audit().await?;
    let mut last = Section { entered: process.round.next_number(), left: u64::MAX, ..Section::default() };
    for value in &mut values {
        last.reads.push((value.key, value.read(process).await?));
    }
    let round = &process.round;
    let all = history.take().into_iter().chain([(process.host, last)]);
    let sections: Vec<_> = all
        .map(|(host, section)| Section { is_in_doubt: section.is_in_doubt || !round.keeps_changes(host), ..section })
        .collect();
    round.sections.set(round.sections.get() + sections.iter().filter(|section| !section.is_in_doubt).count() as u64);
    sections_are_serial(&sections).map_err(|reason| Stop::Wrong(format!("{reason}; {mutex:?}, {values:?}")))
}

async fn take_part(process: &mut Process, mut mutex: Mutex, mut values: Vec<Value>, history: &History) -> Exit<()> {
    while process.step().await {
        if mutex.try_lock(process).await? {
            let mut section = Section { entered: process.round.next_number(), ..Section::default() };
            let result = work(process, &mut values, &mut section).await;
            section.left = process.round.next_number();
            section.is_in_doubt = result.is_err();
            history.borrow_mut().push((process.host, section));
            result?;
            mutex.unlock(process).await?;
        }
    }
    Ok(())
}

async fn work(process: &mut Process, values: &mut [Value], section: &mut Section) -> Exit<()> {
    process.prng.shuffle(values);
    for value in values.iter_mut() {
        if process.prng.chance(3, 4) {
            section.reads.push((value.key, value.read(process).await?));
        }
    }
    for value in values.iter_mut().filter(|value| value.is_written) {
        if process.prng.chance(3, 4) {
            section.writes.push(value.key);
            value.write(process, section.entered).await?;
        }
    }
    Ok(())
}
