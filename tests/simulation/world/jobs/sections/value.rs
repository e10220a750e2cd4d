//! The ways in which programs store a number. It is 0 at first.

use crate::appends::{WORD, record, writer_of};
use crate::jobs::process::{APPEND, Exit, File, Process, READ, WRITE};
use holdfast_types::InodeId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// The last record of a log.
    Appended,
    Overwritten,
    /// A file that is emptied and written again.
    Rewritten,
    /// A file over which a new one is renamed.
    Replaced,
    /// The highest name in a directory.
    Named,
}

/// One program's access to a value.
#[derive(Clone, Debug)]
pub(super) struct Value {
    pub(super) key: u64,
    /// This program writes it too.
    pub(super) is_written: bool,
    kind: Kind,
    directory: InodeId,
    keeps_open: bool,
    file: Option<File>,
}

impl Value {
    /// Makes a value beside the lock, or in a directory of its own.
    pub(super) async fn make(process: &mut Process, store: InodeId, key: u64) -> Exit<Self> {
        let kind =
            *process.prng.pick(&[Kind::Appended, Kind::Overwritten, Kind::Rewritten, Kind::Replaced, Kind::Named]);
        let is_apart = kind == Kind::Named || process.prng.chance(1, 2);
        let directory = if is_apart { process.mkdir(store, &format!("part{key}")).await? } else { store };
        let keeps_open = kind != Kind::Replaced && process.prng.chance(1, 2);
        let value = Self { key, is_written: false, kind, directory, keeps_open, file: None };
        process.save(directory, &value.name(), record(0, 1)).await?;
        Ok(value)
    }

    fn name(&self) -> String {
        format!("value{}", self.key)
    }

    /// Returns `None` for an empty file.
    pub(super) async fn read(&mut self, process: &mut Process) -> Exit<Option<u64>> {
        if self.kind == Kind::Named {
            let entries = process.list(self.directory).await?;
            let numbers =
                entries.iter().map(|entry| String::from_utf8_lossy(entry.name.as_bytes()).parse().unwrap_or(0));
            return Ok(numbers.max());
        }
        let file = self.open(process, self.is_written && self.keeps_open).await?;
        let content = process.read_to_end(file, 0).await?;
        self.put_away(process, file).await?;
        Ok(content.rchunks_exact(WORD).next().map(writer_of))
    }

    pub(super) async fn write(&mut self, process: &mut Process, number: u64) -> Exit<()> {
        let (data, new_name) = (record(number, 1), number.to_string());
        match self.kind {
            Kind::Named => process.save(self.directory, &new_name, data).await,
            Kind::Replaced => {
                process.save(self.directory, &new_name, data).await?;
                process.rename(self.directory, &new_name, &self.name()).await
            }
            Kind::Appended | Kind::Overwritten | Kind::Rewritten => {
                let file = self.open(process, true).await?;
                if self.kind == Kind::Rewritten {
                    process.truncate(file, 0).await?;
                }
                process.write(file, 0, data).await?;
                if process.prng.chance(1, 10) {
                    process.fsync(file).await?;
                }
                self.put_away(process, file).await
            }
        }
    }

    async fn open(&mut self, process: &mut Process, for_writing: bool) -> Exit<File> {
        let write = if self.kind == Kind::Appended { APPEND } else { WRITE };
        match self.file.take() {
            Some(file) => Ok(file),
            None => process.open(self.directory, &self.name(), if for_writing { write } else { READ }).await,
        }
    }

    async fn put_away(&mut self, process: &mut Process, file: File) -> Exit<()> {
        if self.keeps_open {
            self.file = Some(file);
            return Ok(());
        }
        process.close(file).await
    }
}
