//! The records that a restore applies: all of a backup, or those of one path.

use crate::cursor::{Cursor, malformed, scan};
use crate::error::{Error, Result};
use crate::format::{Entry, Manifest, Record, Trail};
use crate::outline::Outline;
use crate::reader::Reader;
use crate::scratch::Inodes;
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::namespace::NewNode;
use std::collections::{HashMap, VecDeque};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};
use std::sync::Arc;

/// A path in a volume, and the name that its copy gets in the sink's root.
#[derive(Clone)]
pub struct Selection {
    pub path: Vec<FileName>,
    pub name: FileName,
}

impl Selection {
    /// The path starts at the volume's root, with or without a slash.
    pub fn new(path: &Path, name: FileName) -> Result<Self> {
        let parts = path.components().filter(|part| !matches!(part, Component::RootDir | Component::CurDir));
        let names = parts.map(|part| FileName::new(part.as_os_str().as_bytes())).collect::<Result<_, _>>();
        Ok(Self {
            path: names.map_err(|error| Error::Invalid(format!("cannot use the path {path:?}: {error}")))?,
            name,
        })
    }

    pub fn not_found(&self, within: &str) -> Error {
        let path = self.path.iter().fold(Trail::default(), |trail, name| trail.join(name)).show();
        Error::Invalid(format!("{within} has no {path:?}; give a path from the volume's root, without symbolic links"))
    }
}

/// Where a record lies, relative to a path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Outside,
    /// It is the path's own entry or link.
    Top,
    Inside,
}

/// Follows the records that an [`Outline`] has accepted.
#[derive(Default)]
struct Position {
    /// The open directories.
    depth: usize,
    /// Those of them that the path names or leads through.
    matched: usize,
    is_inside: bool,
}

impl Position {
    fn step(&mut self, path: &[FileName], record: &Record) -> Side {
        let (name, is_directory) = match record {
            Record::Entry(entry) => (entry.name.as_ref(), entry.node == NewNode::Directory),
            Record::Link { name, .. } => (Some(name), false),
            Record::Leave => {
                self.is_inside = self.matched > path.len();
                self.depth -= 1;
                self.matched = self.matched.min(self.depth);
                return self.side();
            }
            Record::Segment(_) | Record::Xattr { .. } => return self.side(),
        };
        let is_on_path = self.matched == self.depth && name == self.depth.checked_sub(1).and_then(|at| path.get(at));
        let is_top = is_on_path && self.depth == path.len();
        self.is_inside = is_top || self.matched > path.len();
        if is_directory {
            self.depth += 1;
            self.matched += usize::from(is_on_path);
        }
        if is_top { Side::Top } else { self.side() }
    }

    fn side(&self) -> Side {
        if self.is_inside { Side::Inside } else { Side::Outside }
    }
}

/// A checked record.
pub struct Item {
    pub record: Record,
    /// Of an entry.
    pub atime: Timestamp,
    pub trail: Trail,
}

/// Passes on the items of a path.
struct Filter {
    selection: Selection,
    position: Position,
    /// The items of the inodes whose first name is outside, until another is found inside.
    borrowed: HashMap<InodeId, Vec<Item>>,
    /// The inode that segments and attributes now belong to, unless it is a directory.
    current: Option<InodeId>,
}

impl Filter {
    /// Also returns the bytes of the files whose first name is inside.
    async fn prepare(reader: &Arc<Reader>, manifest: &Manifest, selection: &Selection) -> Result<(Self, u64)> {
        let mut position = Position::default();
        let own = Inodes::default();
        let mut borrowed = HashMap::new();
        let mut exists = false;
        let mut bytes = 0;
        let mut visit = |_: &Outline, record: Record| {
            if position.step(&selection.path, &record) == Side::Outside {
                return;
            }
            exists = true;
            match record {
                Record::Entry(entry) if entry.linked => _ = own.insert(entry.inode),
                Record::Link { inode, .. } => borrowed.extend((!own.contains(inode)).then(|| (inode, Vec::new()))),
                Record::Segment(segment) => bytes += segment.blocks.bytes(),
                Record::Entry(_) | Record::Xattr { .. } | Record::Leave => {}
            }
        };
        scan(reader, manifest, &mut visit).await?;
        if !exists {
            return Err(selection.not_found(&format!("backup {}", manifest.backup.id)));
        }
        Ok((Self { selection: selection.clone(), position: Position::default(), borrowed, current: None }, bytes))
    }

    fn take(&mut self, mut item: Item, passed: &mut VecDeque<Item>) {
        let side = self.position.step(&self.selection.path, &item.record);
        match &item.record {
            Record::Entry(entry) => self.current = entry.linked.then_some(entry.inode),
            Record::Link { .. } | Record::Leave => self.current = None,
            Record::Segment(_) | Record::Xattr { .. } => {}
        }
        if side == Side::Outside {
            if let Some(items) = self.current.and_then(|inode| self.borrowed.get_mut(&inode)) {
                items.push(item);
            }
            return;
        }
        let top = (side == Side::Top).then(|| self.selection.name.clone());
        match &mut item.record {
            Record::Entry(entry) => entry.name = top.or(entry.name.take()),
            Record::Link { name, inode } if self.borrowed.contains_key(inode) => {
                let name = top.unwrap_or_else(|| name.clone());
                for Item { record, atime, .. } in self.borrowed.remove(inode).unwrap_or_default() {
                    let record = match record {
                        Record::Entry(entry) => Record::Entry(Entry { name: Some(name.clone()), ..entry }),
                        other => other,
                    };
                    passed.push_back(Item { record, atime, trail: item.trail.clone() });
                }
                return;
            }
            _ => {}
        }
        passed.push_back(item);
    }
}

pub struct Items {
    records: Cursor,
    atimes: Cursor,
    outline: Outline,
    filter: Option<Filter>,
    passed: VecDeque<Item>,
}

impl Items {
    /// Also returns about how many bytes they stand for.
    pub async fn open(reader: &Arc<Reader>, manifest: &Manifest, only: Option<&Selection>) -> Result<(Self, u64)> {
        let (filter, bytes) = match only {
            Some(selection) => Some(Filter::prepare(reader, manifest, selection).await?).unzip(),
            None => (None, None),
        };
        let records = Cursor::open(reader, manifest.records).await?;
        let atimes = Cursor::open(reader, manifest.atimes).await?;
        let items = Self { records, atimes, outline: Outline::default(), filter, passed: VecDeque::new() };
        Ok((items, bytes.unwrap_or(manifest.backup.bytes)))
    }

    pub async fn next(&mut self) -> Result<Option<Item>> {
        while self.passed.is_empty() {
            let Some(record) = self.records.next::<Record>().await? else {
                return self.outline.end().map(|()| None).map_err(malformed);
            };
            self.outline.step(&record).map_err(malformed)?;
            let atime = match record {
                Record::Entry(_) => self.atimes.next::<Timestamp>().await?.filter(|atime| atime.nanos < 1_000_000_000),
                _ => Some(Timestamp::default()),
            };
            let atime = atime.ok_or_else(|| malformed("an access time is missing"))?;
            let item = Item { record, atime, trail: self.outline.trail().clone() };
            match &mut self.filter {
                Some(filter) => filter.take(item, &mut self.passed),
                None => return Ok(Some(item)),
            }
        }
        Ok(self.passed.pop_front())
    }
}
