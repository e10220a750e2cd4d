//! Some hosts save files under different names in one directory, and the others list it. Each saved file is there.

use super::process::{Exit, Process, Start, Stop, Writers, unless};
use crate::appends::record;
use bytes::Bytes;
use holdfast_types::InodeId;
use holdfast_wire::namespace::NamespaceError;
use std::cell::RefCell;
use std::rc::Rc;

struct Saved {
    host: usize,
    name: String,
    content: Bytes,
}

pub(super) async fn run(process: &mut Process, directory: InodeId) -> Exit<()> {
    let hosts = process.draw_hosts();
    let (writers, readers) = hosts.split_at(process.prng.between(1, hosts.len() as u64) as usize);
    let words_max = if process.round.is_limited { 1_000 } else { *process.prng.pick(&[0, 20, 1_000]) };
    let saved = Rc::new(RefCell::new(Vec::new()));
    let company = Writers::new(writers.len());
    for &host in writers {
        let (saved, company) = (saved.clone(), company.clone());
        let writer = async move |process: &mut Process| {
            while process.step_among(&company).await {
                let number = process.round.next_number();
                let (name, content) = (number.to_string(), record(number, process.prng.below(words_max + 1)));
                process.save(directory, &name, content.clone()).await?;
                saved.borrow_mut().push(Saved { host, name, content });
            }
            Ok(())
        };
        process.spawn(host, Start::Early, writer).await;
    }
    for host in readers {
        let reader = async move |process: &mut Process| {
            while process.step().await {
                process.list(directory).await?;
            }
            Ok(())
        };
        let start = process.draw_start();
        process.spawn(*host, start, reader).await;
    }

    process.await_audit().await?;
    for Saved { host, name, content } in saved.take() {
        let found = unless(NamespaceError::NotFound, process.load(directory, &name).await)?;
        if process.round.keeps_changes(host) && found.as_deref() != Some(&content[..]) {
            let (found, saved) = (found.map(|found| found.len()), content.len());
            return Err(Stop::Wrong(format!("file {name} of host {host} differs: {found:?} of {saved} bytes")));
        }
    }
    Ok(())
}
