//! The workers' steps, and the results that each must see.
//!
//! * A worker records each acknowledged step before it starts the next. A reader that checks the record and then the
//!   file must find at least the recorded data.
//! * A failed step may or may not have taken effect. It is retried with the same bytes.
//! * The data is bounded, so a run can last indefinitely: the growing file is truncated periodically, old files are
//!   removed, and one file stays unchanged throughout.

use parking_lot::Mutex;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::prng::Prng;
use rustix::fs::{FlockOperation, fcntl_lock};

use crate::load::{BLOCK_BYTES, block, describe, put, read_block};

/// Blocks of the file that is overwritten: few, so that each is written often.
const BLOCKS: usize = 64;
/// How many blocks beyond the end of the growing file a reader checks that no data exists. The writer appends fewer
/// than this during one check.
const BEHIND: u64 = 64;
/// Blocks of the unchanging file, each in its own chunk, so that every group has one.
const OLD: u64 = 256;
/// The pause of an idle worker.
pub(super) const PAUSE: Duration = Duration::from_millis(20);
/// Readers pause between two checks to leave CPU time to others.
const LOOK: Duration = Duration::from_millis(5);

/// Bounds on the retained data.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// Blocks that are appended before the file is truncated.
    pub(super) appended: u64,
    /// A third of the files is removed once `soon` newer files exist, and the rest once `late` do.
    pub(super) soon: u64,
    pub(super) late: u64,
    /// Creation pauses while the oldest file has this many newer ones, because the remover may be slower.
    pub(super) files: u64,
}

impl Default for Bounds {
    fn default() -> Self {
        // Two chunks, and about a minute's worth of files.
        Self { appended: 2 * CHUNK_BYTES / BLOCK_BYTES as u64, soon: 50, late: 2_000, files: 3_000 }
    }
}

/// State shared by all workers.
#[derive(Debug)]
pub(super) struct Truth {
    bounds: Bounds,
    pub(super) stop: AtomicBool,
    /// Incremented when power fails and when it returns, so it is odd while power is off.
    pub(super) power: AtomicU64,
    /// A disk is or was full.
    pub(super) full: AtomicBool,
    /// Steps refused for lack of space.
    pub(super) refused: AtomicU64,
    wrong: Mutex<Vec<String>>,
    /// The number of acknowledged appends to the growing file.
    append: AtomicU64,
    /// The number of the first append since the last truncation.
    first: AtomicU64,
    /// The number of truncations started, and the last one completed.
    cuts_begun: AtomicU64,
    cuts: AtomicU64,
    /// For each overwritten block: the number of its last acknowledged write plus one, or 0 for none.
    blocks: Vec<AtomicU64>,
    written: AtomicU64,
    files: AtomicU64,
    /// Short-lived files are removed up to this number.
    removed: AtomicU64,
    /// The other files are removed up to this number.
    gone: AtomicU64,
    current: AtomicU64,
    renamed: AtomicU64,
    counted: AtomicU64,
    /// Increments whose outcome is unknown.
    uncertain: AtomicU64,
}

/// Why a step did not complete.
pub(super) enum Trouble {
    Failed(io::Error),
    Wrong(String),
}

impl From<io::Error> for Trouble {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}

type Step = Result<(), Trouble>;
pub(super) type StepOf = Box<dyn FnMut(&Truth, &mut Prng) -> Step + Send>;
/// Opens a worker's files, initially and after a power cut.
pub(super) type Opening = Box<dyn FnMut() -> io::Result<StepOf> + Send>;

fn wrong(text: String) -> Step {
    Err(Trouble::Wrong(text))
}

pub(super) fn seen(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::SeqCst)
}

fn note(counter: &AtomicU64, value: u64) {
    counter.store(value, Ordering::SeqCst);
}

impl Truth {
    /// The initial state.
    pub(super) fn new(bounds: Bounds) -> Self {
        let zero = || AtomicU64::new(0);
        Self {
            bounds,
            stop: AtomicBool::new(false),
            power: zero(),
            full: AtomicBool::new(false),
            refused: zero(),
            wrong: Mutex::new(Vec::new()),
            append: zero(),
            first: zero(),
            cuts_begun: zero(),
            cuts: zero(),
            blocks: (0..BLOCKS).map(|_| zero()).collect(),
            written: zero(),
            files: zero(),
            removed: zero(),
            gone: zero(),
            current: zero(),
            renamed: zero(),
            counted: zero(),
            uncertain: zero(),
        }
    }

    /// Records a violation.
    pub(super) fn say(&self, text: String) {
        self.wrong.lock().push(text);
    }

    /// All violations so far.
    pub(super) fn wrong(&self) -> Vec<String> {
        self.wrong.lock().clone()
    }

    /// The number of the growing file's first write, and how many writes it holds.
    fn appended(&self) -> (u64, u64) {
        // Read in this order: a truncation in between then makes the count too large, never negative.
        let first = seen(&self.first);
        (first, seen(&self.append) - first)
    }

    /// The number up to which files of this kind are removed.
    fn removals(&self, number: u64) -> &AtomicU64 {
        if goes(number) { &self.removed } else { &self.gone }
    }

    /// Verifies all acknowledged data after the workers have stopped, and reports the violations.
    pub(super) fn look_for_all(&self, folder: &Path) -> Vec<String> {
        let mut found = Vec::new();
        let mut check = |name: &str, step: Step| match step {
            Ok(()) => {}
            Err(Trouble::Failed(error)) => found.push(format!("at the end, {name}: {error}")),
            Err(Trouble::Wrong(text)) => found.push(format!("at the end, {name}: {text}")),
        };
        let open = |name: &str| File::open(folder.join(name)).map_err(Trouble::from);
        // A truncation that failed as the workers stopped may or may not have taken effect.
        if seen(&self.cuts) == seen(&self.cuts_begun) {
            let (first, there) = self.appended();
            let all = |file: File| {
                (0..there).try_for_each(|at| appended(&file, first, at))?;
                ends(self, &file, there + 1)
            };
            check("append", open("append").and_then(all));
        }
        check("old", open("old").and_then(|file| (0..OLD).try_for_each(|number| old(&file, number))));
        let all_overwritten = |file: File| (0..BLOCKS).try_for_each(|at| overwritten(self, &file, at));
        check("overwrite", open("overwrite").and_then(all_overwritten));
        let files = folder.join("files");
        check("files", (seen(&self.gone)..seen(&self.files)).try_for_each(|number| file(self, &files, number)));
        check("removed files", names(self, &files));
        check("current", renamed(self, &folder.join("current")));
        check("counter", open("counter").and_then(|file| counted(self, &file).map(drop)));
        found
    }
}

/// Creates the workers' initial files in a new folder.
pub(super) fn prepare(folder: &Path) -> io::Result<()> {
    std::fs::create_dir(folder.join("files"))?;
    let first = [
        ("append", Vec::new()),
        ("overwrite", Vec::new()),
        ("counter", 0u64.to_le_bytes().into()),
        ("current", block("current", 0)),
    ];
    for (name, content) in first {
        std::fs::write(folder.join(name), content)?;
        File::open(folder.join(name))?.sync_all()?;
    }
    let old = File::create(folder.join("old"))?;
    for number in 0..OLD {
        old.write_all_at(&block("old", number), number * CHUNK_BYTES)?;
    }
    old.sync_all()?;
    File::open(folder)?.sync_all()
}

/// All workers for two mounts of the folder, each with its name, pause and step function.
pub(super) fn workers(here: &Path, there: &Path) -> Vec<(&'static str, Duration, Opening)> {
    vec![
        ("append", Duration::ZERO, append(here.join("append"))),
        ("append read elsewhere", LOOK, read_appended(there.join("append"))),
        ("old read elsewhere", PAUSE, read_old(there.join("old"))),
        ("overwrite", Duration::ZERO, overwrite(here.join("overwrite"))),
        ("overwrite read elsewhere", LOOK, read_overwritten(there.join("overwrite"))),
        ("create", Duration::ZERO, create(there.join("files"))),
        ("remove", Duration::ZERO, remove(here.join("files"))),
        ("files read elsewhere", LOOK, read_files(here.join("files"))),
        ("rename over", Duration::ZERO, rename_over(there.to_path_buf())),
        ("renamed read elsewhere", LOOK, read_renamed(here.join("current"))),
        ("lock and count", Duration::ZERO, count(here.join("counter"))),
        ("lock and count elsewhere", Duration::ZERO, count(there.join("counter"))),
    ]
}

fn open_to_write(at: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).open(at)
}

fn append(at: PathBuf) -> Opening {
    Box::new(move || {
        let file = open_to_write(&at)?;
        Ok(Box::new(move |truth, _| {
            let (first, there) = truth.appended();
            let number = first + there;
            if there >= truth.bounds.appended {
                truth.cuts_begun.fetch_add(1, Ordering::SeqCst);
                file.set_len(0)?;
                file.sync_all()?;
                note(&truth.first, number);
                note(&truth.cuts, seen(&truth.cuts_begun));
                return Ok(());
            }
            file.write_all_at(&block("append", number), there * BLOCK_BYTES as u64)?;
            file.sync_data()?;
            note(&truth.append, number + 1);
            Ok(())
        }))
    })
}

fn appended(file: &File, first: u64, at: u64) -> Step {
    let got = read_block(file, at)?;
    if got == block("append", first + at) {
        return Ok(());
    }
    wrong(format!("block {at} of those since write {first}: {}", describe(&got)))
}

/// Checks that no data exists beyond the end: truncated data must not reappear.
fn ends(truth: &Truth, file: &File, at: u64) -> Step {
    let got = read_block(file, at)?;
    // One unacknowledged write may be present.
    let (_, there) = truth.appended();
    if got.is_empty() || at <= there {
        return Ok(());
    }
    wrong(format!("block {at} is there, though only {there} were written: {}", describe(&got)))
}

fn read_appended(at: PathBuf) -> Opening {
    Box::new(move || {
        let file = File::open(&at)?;
        Ok(Box::new(move |truth, prng| {
            // Read in this order: if they are equal, no truncation was in flight when the second was read.
            let (cuts, begun) = (seen(&truth.cuts), seen(&truth.cuts_begun));
            let (first, there) = truth.appended();
            if cuts != begun || there == 0 {
                return Ok(());
            }
            let looked = appended(&file, first, there - 1)
                .and_then(|()| appended(&file, first, prng.below(there)))
                .and_then(|()| ends(truth, &file, there + BEHIND));
            match looked {
                // The file was truncated meanwhile.
                Err(Trouble::Wrong(_)) if begun != seen(&truth.cuts_begun) => Ok(()),
                looked => looked,
            }
        }))
    })
}

fn old(file: &File, number: u64) -> Step {
    let got = read_block(file, number * CHUNK_BYTES / BLOCK_BYTES as u64)?;
    if got == block("old", number) { Ok(()) } else { wrong(format!("block {number}: {}", describe(&got))) }
}

fn read_old(at: PathBuf) -> Opening {
    Box::new(move || {
        let file = File::open(&at)?;
        Ok(Box::new(move |_, prng| old(&file, prng.below(OLD))))
    })
}

fn overwrite(at: PathBuf) -> Opening {
    Box::new(move || {
        let file = open_to_write(&at)?;
        Ok(Box::new(move |truth, prng| {
            // Numbers are never reused, because a failed write may have taken effect.
            let number = truth.written.fetch_add(1, Ordering::SeqCst);
            let at = prng.below(BLOCKS as u64);
            file.write_all_at(&block("overwrite", number), at * BLOCK_BYTES as u64)?;
            file.sync_data()?;
            note(&truth.blocks[at as usize], number + 1);
            Ok(())
        }))
    })
}

fn overwritten(truth: &Truth, file: &File, at: usize) -> Step {
    let acknowledged = seen(&truth.blocks[at]);
    let got = read_block(file, at as u64)?;
    let written = seen(&truth.written);
    if acknowledged == 0 {
        return Ok(());
    }
    let Some(number) = got.first_chunk().map(|bytes| u64::from_le_bytes(*bytes)) else {
        return wrong(format!("block {at}: {}", describe(&got)));
    };
    if number >= written || number + 1 < acknowledged || got != block("overwrite", number) {
        let was = acknowledged - 1;
        return wrong(format!("block {at}, write {was} was acknowledged and {written} begun: {}", describe(&got)));
    }
    Ok(())
}

fn read_overwritten(at: PathBuf) -> Opening {
    Box::new(move || {
        let file = File::open(&at)?;
        Ok(Box::new(move |truth, prng| overwritten(truth, &file, prng.below(BLOCKS as u64) as usize)))
    })
}

fn create(folder: PathBuf) -> Opening {
    Box::new(move || {
        let folder = folder.clone();
        Ok(Box::new(move |truth, _| {
            let number = seen(&truth.files);
            if number >= seen(&truth.gone) + truth.bounds.files {
                std::thread::sleep(PAUSE);
                return Ok(());
            }
            put(&folder, &number.to_string(), &block("file", number))?;
            note(&truth.files, number + 1);
            Ok(())
        }))
    })
}

/// Whether a file is short-lived. Such files leave gaps between the others.
fn goes(number: u64) -> bool {
    number.is_multiple_of(3)
}

fn remove(folder: PathBuf) -> Opening {
    // For each kind, the number of the last removal started, plus one.
    let begun = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
    Box::new(move || {
        let (folder, begun) = (folder.clone(), Arc::clone(&begun));
        Ok(Box::new(move |truth, _| {
            let made = seen(&truth.files);
            let kinds = [
                (true, &truth.removed, truth.bounds.soon, &begun[0]),
                (false, &truth.gone, truth.bounds.late, &begun[1]),
            ];
            let due = kinds.into_iter().find(|(_, removed, kept, _)| seen(removed) + kept < made);
            let Some((soon, removed, _, begun)) = due else {
                std::thread::sleep(PAUSE);
                return Ok(());
            };
            let number = seen(removed);
            if goes(number) == soon {
                let power = seen(&truth.power);
                let again = begun.swap(number + 1, Ordering::SeqCst) == number + 1;
                match std::fs::remove_file(folder.join(number.to_string())) {
                    // An earlier attempt removed the file but was not acknowledged.
                    Err(error) if error.kind() == io::ErrorKind::NotFound && again => {}
                    other => other?,
                }
                File::open(&folder)?.sync_all()?;
                if power != seen(&truth.power) {
                    return Err(io::Error::other("power went").into());
                }
            }
            note(removed, number + 1);
            Ok(())
        }))
    })
}

/// Checks that a created file exists, unless it was or is being removed.
fn file(truth: &Truth, folder: &Path, number: u64) -> Step {
    let removals = truth.removals(number);
    let gone_before = seen(removals) > number;
    let got = std::fs::read(folder.join(number.to_string()));
    let going = number <= seen(removals);
    match got {
        Ok(_) if gone_before => wrong(format!("file {number} was removed and is there")),
        Ok(got) if got == block("file", number) => Ok(()),
        Ok(got) => wrong(format!("file {number}: {}", describe(&got))),
        Err(error) if error.kind() == io::ErrorKind::NotFound && going => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => wrong(format!("file {number} is missing")),
        Err(error) => Err(error.into()),
    }
}

/// Checks, after the workers have stopped, that no removed file has reappeared.
fn names(truth: &Truth, folder: &Path) -> Step {
    for entry in std::fs::read_dir(folder)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.parse().ok());
        if let Some(number) = number.filter(|number| seen(truth.removals(*number)) > *number) {
            return wrong(format!("file {number} was removed and is there"));
        }
    }
    Ok(())
}

fn read_files(folder: PathBuf) -> Opening {
    Box::new(move || {
        let folder = folder.clone();
        Ok(Box::new(move |truth, prng| {
            let made = seen(&truth.files);
            if made == 0 {
                return Ok(());
            }
            // Include some removed files.
            let first = seen(&truth.gone).saturating_sub(truth.bounds.soon);
            file(truth, &folder, prng.between(first, made - 1))
        }))
    })
}

fn rename_over(folder: PathBuf) -> Opening {
    Box::new(move || {
        let folder = folder.clone();
        Ok(Box::new(move |truth, _| {
            let number = truth.renamed.fetch_add(1, Ordering::SeqCst) + 1;
            put(&folder, "current", &block("current", number))?;
            note(&truth.current, number);
            Ok(())
        }))
    })
}

fn renamed(truth: &Truth, at: &Path) -> Step {
    let acknowledged = seen(&truth.current);
    let mut got = Vec::new();
    if let Err(error) = File::open(at)?.read_to_end(&mut got) {
        return wrong(format!("it was opened, but the read failed: {error}"));
    }
    let begun = seen(&truth.renamed);
    let number = got.first_chunk().map_or(u64::MAX, |bytes| u64::from_le_bytes(*bytes));
    if (acknowledged..=begun).contains(&number) && got == block("current", number) {
        return Ok(());
    }
    wrong(format!("{acknowledged} was acknowledged, {begun} begun, found {}", describe(&got)))
}

fn read_renamed(at: PathBuf) -> Opening {
    Box::new(move || {
        let at = at.clone();
        Ok(Box::new(move |truth, _| renamed(truth, &at)))
    })
}

/// Reads the counter. The caller holds its lock.
fn counted(truth: &Truth, file: &File) -> Result<u64, Trouble> {
    let mut bytes = [0; 8];
    file.read_exact_at(&mut bytes, 0)?;
    let (value, known) = (u64::from_le_bytes(bytes), seen(&truth.counted));
    if (known..=known + seen(&truth.uncertain)).contains(&value) {
        return Ok(value);
    }
    Err(Trouble::Wrong(format!("it says {value}; {known} were counted, and {} may have been", seen(&truth.uncertain))))
}

fn count(at: PathBuf) -> Opening {
    Box::new(move || {
        let file = open_to_write(&at)?;
        Ok(Box::new(move |truth, _| {
            fcntl_lock(&file, FlockOperation::LockExclusive).map_err(io::Error::from)?;
            let value = counted(truth, &file)?;
            truth.uncertain.fetch_add(1, Ordering::SeqCst);
            file.write_all_at(&(value + 1).to_le_bytes(), 0)?;
            file.sync_data()?;
            // The read has resolved all uncertain increments.
            note(&truth.counted, value + 1);
            note(&truth.uncertain, 0);
            fcntl_lock(&file, FlockOperation::Unlock).map_err(io::Error::from)?;
            std::thread::sleep(Duration::from_millis(2));
            Ok(())
        }))
    })
}

#[cfg(test)]
impl Truth {
    /// How often the growing file was truncated, and the number up to which all files are removed.
    pub(super) fn turned_over(&self) -> (u64, u64) {
        (seen(&self.cuts), seen(&self.gone))
    }
}
