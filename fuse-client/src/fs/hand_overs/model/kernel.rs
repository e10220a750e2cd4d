//! One host's kernel and programs, with the locks that Linux takes on the pages and the inode of a FUSE file.
//!
//! | who | locks | until |
//! | --- | --- | --- |
//! | a page fault | the absent page | its READ is answered |
//! | a write call | the inode | both its pieces are answered. Before each, it faults its buffer in |
//! | a piece | its page, if that is absent and only partly written | its WRITE is answered |
//! | a truncation | the inode | its SETATTR is answered, and it has then dropped all pages. No write-back leaves before that answer |
//! | a drop | each page in order | it is gone, and was written back if it was dirty |
//!
//! A piece is in the page cache before its request leaves. The file is longer than these pages, so sizes do not matter.

use holdfast_checker::changed;

/// A write has a piece for each.
pub(super) const PAGES: usize = 2;

/// A bit for each page.
pub(super) type Pages = u8;
pub(super) const ALL_PAGES: Pages = (1 << PAGES) - 1;
/// The content of a page: a bit for each store or write that it shows.
pub(super) type Changes = u16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Op {
    Load(usize),
    Store(usize),
    /// Writes a part of each page.
    WriteParts,
    WritePages,
    /// Writes a part of each page from a mapping of the other.
    WriteFromMapping,
    Truncate,
    Unlock,
}

/// Where a request is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Request {
    /// The mount has yet to read it.
    Sent,
    /// It waits at the gate.
    Held,
    /// The client has it, and serves it in a turn.
    Admitted,
    /// A read waits for the other host's guard.
    SetAside,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Page {
    #[default]
    Absent,
    Clean(Changes),
    Dirty(Changes),
    /// Absent, and locked by a READ.
    Reading(Request),
    /// Absent, and locked by a piece.
    Writing,
    /// Locked by a drop, which waits for its write-back.
    Laundering(Changes),
}

impl Page {
    pub fn content(self) -> Option<Changes> {
        match self {
            Self::Clean(changes) | Self::Dirty(changes) | Self::Laundering(changes) => Some(changes),
            Self::Absent | Self::Reading(_) | Self::Writing => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Write {
    thread: usize,
    pub change: Changes,
    pub covers_pages: bool,
    /// The page of the present piece.
    pub page: usize,
    pub request: Option<Request>,
    /// The turn in which the first piece was served has ended.
    pub is_interrupted: bool,
}

/// The holder of the inode's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Call {
    Write(Write),
    Truncation {
        thread: usize,
    },
    /// The rest of a truncation, with the pages that it has yet to drop.
    Invalidation {
        thread: usize,
        rest: Pages,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Kernel {
    pub pages: [Page; PAGES],
    pub call: Option<Call>,
    /// How many operations each thread has finished.
    done: [usize; 2],
}

impl Kernel {
    /// The present operation of a thread.
    pub fn op(&self, programs: &[&[Op]], thread: usize) -> Option<Op> {
        programs[thread].get(self.done[thread]).copied()
    }

    /// The bit of a thread's present operation.
    pub fn change(&self, host: usize, thread: usize) -> Changes {
        1 << (8 * host + 4 * thread + self.done[thread])
    }

    pub fn finish_op(&mut self, thread: usize) {
        self.done[thread] += 1;
    }

    pub fn ops_done(&self) -> usize {
        self.done[0] + self.done[1]
    }

    pub fn write(&self) -> Option<Write> {
        if let Some(Call::Write(write)) = self.call { Some(write) } else { None }
    }

    pub fn write_mut(&mut self) -> Option<&mut Write> {
        if let Some(Call::Write(write)) = &mut self.call { Some(write) } else { None }
    }

    pub fn sends_write_backs(&self) -> bool {
        !matches!(self.call, Some(Call::Truncation { .. }))
    }

    /// The next step of a thread, unless it is blocked. The mount carries out an unlock.
    pub fn run(&self, host: usize, thread: usize, op: Op) -> Option<Self> {
        let change = self.change(host, thread);
        match (op, self.call) {
            (Op::Load(page) | Op::Store(page), _) => {
                let (Page::Clean(changes) | Page::Dirty(changes)) = self.pages[page] else { return self.fault(page) };
                Some(changed(self, |next| {
                    if op == Op::Store(page) {
                        next.pages[page] = Page::Dirty(changes | change);
                    }
                    next.finish_op(thread);
                }))
            }
            (Op::WriteParts | Op::WritePages | Op::WriteFromMapping, None) => {
                let covers_pages = op == Op::WritePages;
                let write = Write { thread, change, covers_pages, page: 0, request: None, is_interrupted: false };
                Some(changed(self, |next| next.call = Some(Call::Write(write))))
            }
            (_, Some(Call::Write(write))) if write.thread == thread && write.request.is_none() => {
                let buffer = 1 - write.page;
                let lacks_buffer = !matches!(self.pages[buffer], Page::Clean(_) | Page::Dirty(_));
                if op == Op::WriteFromMapping && lacks_buffer { self.fault(buffer) } else { self.send_piece(write) }
            }
            (Op::Truncate, None) => {
                let has_write_backs = self.pages.iter().any(|page| matches!(page, Page::Laundering(_)));
                (!has_write_backs).then(|| changed(self, |next| next.call = Some(Call::Truncation { thread })))
            }
            (_, Some(Call::Invalidation { thread: caller, rest })) if caller == thread => {
                let (mut next, rest) = self.drop_next(rest)?;
                next.call = (rest != 0).then_some(Call::Invalidation { thread, rest });
                next.done[thread] += usize::from(rest == 0);
                Some(next)
            }
            _ => None,
        }
    }

    fn fault(&self, page: usize) -> Option<Self> {
        (self.pages[page] == Page::Absent)
            .then(|| changed(self, |next| next.pages[page] = Page::Reading(Request::Sent)))
    }

    fn send_piece(&self, write: Write) -> Option<Self> {
        let with_piece = |changes| if write.covers_pages { write.change } else { changes | write.change };
        let page = match self.pages[write.page] {
            Page::Absent if write.covers_pages => Page::Clean(write.change),
            Page::Absent => Page::Writing,
            Page::Clean(changes) => Page::Clean(with_piece(changes)),
            Page::Dirty(changes) => Page::Dirty(with_piece(changes)),
            Page::Reading(_) | Page::Writing | Page::Laundering(_) => return None,
        };
        Some(changed(self, |next| {
            next.pages[write.page] = page;
            next.call = Some(Call::Write(Write { request: Some(Request::Sent), ..write }));
        }))
    }

    /// The mount answers a piece. An error ends the call, and makes its page invalid.
    pub fn answer_piece(&mut self, is_written: bool) {
        let write = self.write().expect("a piece has a call");
        let page = &mut self.pages[write.page];
        if *page == Page::Writing || (!is_written && matches!(page, Page::Clean(_))) {
            *page = Page::Absent;
        }
        if is_written && write.page == 0 {
            self.call = Some(Call::Write(Write { page: 1, request: None, ..write }));
        } else {
            self.call = None;
            self.finish_op(write.thread);
        }
    }

    /// The next step of a drop, unless it is blocked, and the pages that it then has left. It passes absent pages at once.
    pub fn drop_next(&self, mut rest: Pages) -> Option<(Self, Pages)> {
        let (mut next, before) = (self.clone(), rest);
        while rest != 0 {
            let page = rest.trailing_zeros() as usize;
            match self.pages[page] {
                Page::Absent => rest &= rest - 1,
                Page::Clean(_) => {
                    next.pages[page] = Page::Absent;
                    return Some((next, rest & (rest - 1)));
                }
                Page::Dirty(changes) => {
                    next.pages[page] = Page::Laundering(changes);
                    return Some((next, rest));
                }
                Page::Reading(_) | Page::Writing | Page::Laundering(_) => break,
            }
        }
        (rest != before).then_some((next, rest))
    }

    /// The pages whose reads wait for a guard.
    pub fn awaited(&self) -> Pages {
        (0..PAGES).filter(|page| self.pages[*page] == Page::Reading(Request::SetAside)).map(|page| 1 << page).sum()
    }
}
