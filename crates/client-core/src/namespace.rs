//! Calls about names, attributes and extended attributes: answered from memory while caching, else asked.

use crate::call::{Call, CallId, Reply};
use crate::control::{Operation, Purpose};
use crate::core::ClientCore;
use crate::error::ClientError;
use crate::file::Waiter;
use crate::names::{self, Found};
use bytes::Bytes;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{InodeId, LogIndex, ShardId, Timestamp};
use holdfast_wire::acl::{self, Acl};
use holdfast_wire::lease::Leased;
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{
    Attributes, DirectoryEntry, FileKind, Mutation, NamespaceError, NewNode, Outcome, Query, RenameMode, VolumeUsage,
};
use holdfast_wire::open::XATTR_PREFIX;

/// Entries asked for at once while caching: what is listed now is looked up next.
const LIST_ENTRIES: u32 = 512;
/// Most that the service gives at once.
const LIST_ENTRIES_MAX: u32 = 10_000;

/// How an entry's coming or going changes its directory.
#[derive(Clone, Copy)]
pub(crate) struct ParentChange {
    /// Entries more (or fewer).
    pub entries: i64,
    /// Sub-directories more (or fewer).
    pub directories: i64,
    /// When.
    pub stamp: Timestamp,
}

impl ClientCore {
    pub(crate) fn ask(&mut self, query: Query, purpose: Purpose) {
        self.control_start(ShardId::VOLUMES, Request::Query(query), purpose, None);
    }

    pub(crate) fn name_call(&mut self, id: CallId, call: Call) {
        if (self.may_serve_cache() || self.holds_leases())
            && !self.is_aside(&call, None)
            && let Some(result) = self.answer_from_memory(&call)
            && !self.is_aside(&call, result.as_ref().ok())
        {
            self.leases.served += u64::from(self.shares());
            return self.complete(id, result);
        }
        match call {
            Call::Lookup { parent, name } => self.ask(Query::Lookup { parent, name }, Purpose::Call(id)),
            Call::GetAttributes { inode } => self.ask(Query::GetAttributes { inode }, Purpose::Call(id)),
            Call::ReadLink { inode } => self.ask(Query::ReadLink { inode }, Purpose::Call(id)),
            Call::GetXattr { inode, name } => self.ask(Query::GetXattr { inode, name }, Purpose::Call(id)),
            Call::ListXattrs { inode } => self.ask(Query::ListXattrs { inode }, Purpose::Call(id)),
            Call::StatVolume => self.ask(Query::StatVolume, Purpose::Call(id)),
            Call::ReadDirectory { inode, after, limit, plus } => {
                let after = if after < 3 { 0 } else { after };
                let caching = self.caching() || self.holds_leases();
                let limit = if caching { limit.max(LIST_ENTRIES) } else { limit }.clamp(1, LIST_ENTRIES_MAX);
                self.ask(Query::ReadDirectory { inode, after, limit, plus: plus || caching }, Purpose::Call(id));
            }
            Call::Create { .. } => self.create(id, call),
            Call::CreateUnnamed { .. } => self.create_unnamed(id, call),
            Call::SetAcl { inode, .. } if self.files.get(&inode).is_some_and(|file| file.clear_set_ids) => {
                let file = self.files.get_mut(&inode).expect("just seen");
                let target = file.number_next - 1;
                file.await_sync(target, false, Waiter::Acl(id, Box::new(call)));
                self.touched.insert(inode);
            }
            Call::SetAcl { inode, default, value, clear_set_group_id } => {
                let mutation = Mutation::SetAcl { inode, default, value, clear_set_group_id };
                self.mutate(mutation, Purpose::Quiet(id));
            }
            Call::Link { .. } => {
                if let Some(Call::Link { inode, parent, name }) = self.hold_names(id, call) {
                    self.mutate(Mutation::Link { inode, parent, name }, Purpose::Call(id));
                }
            }
            Call::SetXattr { inode, name, value, mode } => {
                self.mutate(Mutation::SetXattr { inode, name, value, mode }, Purpose::Call(id));
            }
            Call::RemoveXattr { inode, name } => {
                self.mutate(Mutation::RemoveXattr { inode, name }, Purpose::Call(id));
            }
            Call::Unlink { .. } | Call::RemoveDirectory { .. } | Call::Rename { .. } => self.remove_or_rename(id, call),
            other => unreachable!("{other:?} is handled elsewhere"),
        }
    }

    /// The answer, if it is known.
    fn answer_from_memory(&mut self, call: &Call) -> Option<Result<Reply, ClientError>> {
        match call {
            Call::Lookup { parent, name } => match self.names.entry(*parent, name) {
                Found::Unknown => None,
                Found::Absent => Some(Err(NamespaceError::NotFound.into())),
                Found::Present(inode) => self.attributes_from_memory(inode).map(|a| Ok(Reply::Attributes(a))),
            },
            Call::GetAttributes { inode } => self.attributes_from_memory(*inode).map(|a| Ok(Reply::Attributes(a))),
            Call::ReadLink { inode } => self.names.target(*inode).map(|target| Ok(Reply::Bytes(target))),
            // They can change without anybody's touching the inode.
            Call::GetXattr { name, .. } if name.starts_with(XATTR_PREFIX) => None,
            Call::GetXattr { inode, name } => self
                .names
                .xattr(*inode, name)
                .map(|value| value.map(Reply::Bytes).ok_or_else(|| NamespaceError::NoAttribute.into())),
            Call::ListXattrs { inode } => self.names.xattr_names(*inode).map(|names| Ok(Reply::Names(names))),
            Call::ReadDirectory { inode, after, limit, plus } => {
                let parent = self.names.attributes(*inode)?.parent;
                let after = if *after < 3 { 0 } else { *after };
                let (mut entries, end) = self.names.list(*inode, after, (*limit).max(1) as usize, *plus)?;
                self.show_entries(&mut entries);
                Some(Ok(Reply::Directory { entries, end, parent }))
            }
            _ => None,
        }
    }

    fn attributes_from_memory(&mut self, inode: InodeId) -> Option<Attributes> {
        let mut attributes = self.names.attributes(inode)?.clone();
        self.show(&mut attributes);
        Some(attributes)
    }

    /// Attributes as callers see them: with what was written here and is not published.
    pub(crate) fn show(&self, attributes: &mut Attributes) {
        self.accesses.show(attributes);
        if let Some(file) = self.files.get(&attributes.inode).filter(|f| !f.gone) {
            let published = attributes.size.max(file.base.size);
            file.show(attributes);
            if self.shares_file(attributes.inode) {
                // Reads end there while a write is in flight. A kernel that was told more would fill the rest of its page with zeros.
                attributes.size = published;
            }
        }
    }

    fn show_entries(&self, entries: &mut [DirectoryEntry]) {
        for attributes in entries.iter_mut().filter_map(|e| e.attributes.as_mut()) {
            self.show(attributes);
        }
    }

    // ---- what answers teach ----

    /// Takes up what an answer says, whoever waits for it.
    ///
    /// `kept`: what of it may be kept.
    pub(crate) fn learn(
        &mut self,
        operation: &Operation,
        at: LogIndex,
        result: &Result<Outcome, ClientError>,
        kept: Option<&Leased>,
    ) {
        if kept.is_none() && matches!(operation.request, Request::Mutate(_)) {
            if self.caching() {
                // Asked before caching began, and made who knows when: what is cached may be from before it was made.
                self.names.clear_to(at);
            } else if !operation.aside.is_empty() && !matches!(result, Err(ClientError::Namespace(_))) {
                let shown = result.iter().flat_map(|outcome| outcome.attributes()).map(|attributes| attributes.inode);
                let changed: Vec<InodeId> = operation.aside.iter().copied().chain(shown).collect();
                changed.into_iter().for_each(|inode| self.names.forget(inode, at));
            }
        }
        if let Request::Mutate(Mutation::SetXattr { inode, name, .. }) = &operation.request
            && let Some(file) = self.files.get_mut(inode)
        {
            // The answer carries no attributes.
            file.base.xattrs |= result.is_ok() && !name.starts_with(XATTR_PREFIX);
        }
        match result {
            Ok(outcome) => {
                for attributes in outcome.attributes() {
                    self.learn_file(attributes, at);
                    self.accesses.follow(attributes);
                    // What is written here after a change is not older than the change.
                    self.session.clock.not_before(attributes.ctime, self.now);
                }
                // When a file was read is told late to everybody, and called back from nobody.
                let only_read = matches!(&operation.request, Request::Mutate(Mutation::SetAccessTimes { .. }));
                if let Some(but) = kept.map(|kept| &*kept.but).or(only_read.then_some(&[])) {
                    match &operation.request {
                        Request::Query(query) => self.learn_query(query, outcome, at, but),
                        Request::Mutate(mutation) => self.learn_mutation(mutation, outcome, at),
                        _ => {}
                    }
                }
                if let Some(kept) = kept {
                    quiet_files(kept, outcome).for_each(|inode| self.quieten(inode, at));
                }
                if !self.caching() {
                    // What has no name goes when the last host closes it, of which nobody else hears.
                    let nameless = outcome.attributes().filter(|attributes| attributes.links == 0);
                    nameless.for_each(|attributes| self.names.forget(attributes.inode, at));
                }
            }
            Err(ClientError::Namespace(error)) if kept.is_some() => {
                self.learn_refusal(&operation.request, *error, at);
            }
            Err(_) => {}
        }
    }

    /// What the service says of a file that is in use here.
    pub(crate) fn learn_file(&mut self, attributes: &Attributes, at: LogIndex) {
        let Some(file) = self.files.get_mut(&attributes.inode) else { return };
        if at < file.base_at {
            return;
        }
        if at > file.base_at || *attributes != file.base {
            self.news += 1;
            file.told = self.news;
        }
        file.base_at = at;
        let other = attributes.generation != file.base.generation;
        file.base = attributes.clone();
        if other {
            // Another content: what was stored of the old one is history.
            file.unpublished_end = 0;
            self.pages.remove_file(attributes.inode);
            self.reads.overwritten(attributes.inode, 0, u64::MAX);
        } else if !file.counts(file.base.generation, file.unpublished_end) {
            // Another session's truncation has taken the bound, and the bytes with it.
            file.unpublished_end = 0;
        }
        self.touched.insert(attributes.inode);
    }

    /// `but`: nothing is kept of these inodes.
    fn learn_query(&mut self, query: &Query, outcome: &Outcome, at: LogIndex, but: &[InodeId]) {
        let keeps = |inode: &InodeId| !but.contains(inode);
        match (query, outcome) {
            (Query::ReadDirectory { inode, after, .. }, Outcome::Directory { entries, end, .. }) if but.is_empty() => {
                self.names.put_listing(*inode, *after, entries, *end, at);
            }
            (Query::ReadDirectory { inode, after, .. }, Outcome::Directory { entries, end, .. }) => {
                let mut entries = entries.clone();
                for entry in entries.iter_mut().filter(|entry| but.contains(&entry.inode)) {
                    entry.attributes = None;
                }
                if keeps(inode) {
                    self.names.put_listing(*inode, *after, &entries, *end, at);
                } else {
                    let known = entries.iter().filter_map(|entry| entry.attributes.as_ref());
                    known.for_each(|attributes| self.names.put_attributes(attributes, at));
                }
            }
            (Query::ReadLink { inode }, Outcome::Bytes(target)) => self.names.put_target(*inode, target),
            (Query::GetXattr { inode, name }, Outcome::Bytes(value))
                if !name.starts_with(XATTR_PREFIX) && keeps(inode) =>
            {
                self.names.put_xattr(*inode, name, Some(value.clone()), at);
            }
            (query, Outcome::Entry { attributes } | Outcome::Attributes { attributes }) => {
                if keeps(&attributes.inode) {
                    self.names.put_attributes(attributes, at);
                }
                if let Query::Lookup { parent, name } = query
                    && keeps(parent)
                {
                    self.names.put_entry(*parent, name, Some((attributes.inode, attributes.kind)), at);
                }
            }
            _ => {}
        }
    }

    pub(crate) fn learn_mutation(&mut self, mutation: &Mutation, outcome: &Outcome, at: LogIndex) {
        match (mutation, outcome) {
            (Mutation::Create { parent, name, node, .. }, Outcome::Created { attributes, new, inherited, .. }) => {
                let target = match node {
                    NewNode::Symlink(target) => Some(target),
                    _ => None,
                };
                self.names.put_entry(*parent, name, Some((attributes.inode, attributes.kind)), at);
                if *new && names::confirmed(at) == at {
                    self.early.made_otherwise();
                }
                if *new {
                    self.names.put_new(attributes, target, !inherited, at);
                    self.names.change_parent(*parent, entry_change(1, attributes), at);
                } else {
                    self.names.put_attributes(attributes, at);
                }
            }
            (Mutation::CreateUnnamed { .. }, Outcome::Created { attributes, inherited, .. }) => {
                self.names.put_new(attributes, None, !inherited, at);
            }
            (Mutation::SetAcl { inode, default, value, .. }, Outcome::Attributes { attributes, .. }) => {
                let kept =
                    value.as_ref().filter(|value| *default || !Acl::parse(value).is_some_and(|a| a.is_minimal()));
                let name = Bytes::from_static(acl::attribute(*default));
                self.names.put_xattr(*inode, &name, kept.cloned(), at);
                self.names.put_attributes(attributes, at);
            }
            (Mutation::SetAttributes { inode, set }, Outcome::Attributes { attributes, .. }) => {
                if let Some(mode) = set.mode {
                    self.names.follow_mode(*inode, mode, at);
                }
                self.names.put_attributes(attributes, at);
            }
            (Mutation::Link { parent, name, .. }, Outcome::Attributes { attributes, .. }) => {
                self.names.put_attributes(attributes, at);
                self.names.put_entry(*parent, name, Some((attributes.inode, attributes.kind)), at);
                self.names.change_parent(*parent, entry_change(1, attributes), at);
            }
            (
                Mutation::Unlink { parent, name, .. } | Mutation::RemoveDirectory { parent, name },
                Outcome::Removed { attributes, orphan },
            ) => {
                self.names.put_entry(*parent, name, None, at);
                self.names.change_parent(*parent, entry_change(-1, attributes), at);
                self.learn_removed(attributes, *orphan, at);
            }
            (Mutation::Rename { from_parent, .. }, Outcome::Renamed { .. }) => {
                self.learn_rename(mutation, outcome, at);
                if mutation.leaves_whiteout() {
                    // The reply does not describe the whiteout, so the directory must be read again.
                    self.names.remove(*from_parent);
                    self.early.made_otherwise();
                }
            }
            (Mutation::SetAccessTimes { times }, Outcome::Done) => {
                times.iter().for_each(|time| self.names.accessed(time, at));
            }
            (Mutation::SetXattr { inode, name, .. } | Mutation::RemoveXattr { inode, name }, Outcome::Done)
                if name.starts_with(XATTR_PREFIX) =>
            {
                self.names.forget_attributes(*inode, at);
            }
            (Mutation::SetXattr { inode, name, value, .. }, Outcome::Done) => {
                self.names.put_xattr(*inode, name, Some(value.clone()), at);
                self.names.forget_attributes(*inode, at);
            }
            (Mutation::RemoveXattr { inode, name }, Outcome::Done) => {
                self.names.put_xattr(*inode, name, None, at);
                self.names.forget_attributes(*inode, at);
            }
            (_, Outcome::Attributes { attributes, .. }) => self.names.put_attributes(attributes, at),
            _ => {}
        }
    }

    fn learn_removed(&mut self, attributes: &Attributes, orphan: bool, at: LogIndex) {
        if attributes.kind != FileKind::Directory && (attributes.links > 0 || orphan) {
            self.names.put_attributes(attributes, at);
        } else {
            self.names.forget(attributes.inode, at);
        }
    }

    fn learn_rename(&mut self, mutation: &Mutation, outcome: &Outcome, at: LogIndex) {
        let Mutation::Rename { from_parent, from_name, to_parent, to_name, mode, .. } = mutation else { return };
        let Outcome::Renamed { moved, replaced, orphan } = outcome else { return };
        self.names.put_attributes(moved, at);
        if (from_parent, from_name) == (to_parent, to_name) {
            return;
        }
        if replaced.is_none() && moved.links > 1 && moved.kind != FileKind::Directory {
            // Two names of one inode: nothing happens and both stay (rename(2)); the answer looks as if the target was free.
            match self.names.entry(*to_parent, to_name) {
                Found::Present(inode) if inode == moved.inode => return,
                Found::Absent => {}
                Found::Present(_) | Found::Unknown => {
                    self.names.remove(*from_parent);
                    self.names.remove(*to_parent);
                    return;
                }
            }
        }
        let there = |attributes: &Attributes| Some((attributes.inode, attributes.kind));
        self.names.put_entry(*to_parent, to_name, there(moved), at);
        let mut arrive = entry_change(1, moved);
        let mut leave = entry_change(-1, moved);
        match (mode, replaced) {
            (RenameMode::Exchange, Some(other)) => {
                self.names.put_attributes(other, at);
                self.names.put_entry(*from_parent, from_name, there(other), at);
                let back = entry_change(1, other);
                arrive.entries -= back.entries;
                arrive.directories -= back.directories;
                leave.entries += back.entries;
                leave.directories += back.directories;
            }
            (_, replaced) => {
                self.names.put_entry(*from_parent, from_name, None, at);
                if let Some(replaced) = replaced {
                    let gone = entry_change(1, replaced);
                    arrive.entries -= gone.entries;
                    arrive.directories -= gone.directories;
                    self.learn_removed(replaced, *orphan, at);
                }
            }
        }
        if from_parent == to_parent {
            arrive.entries += leave.entries;
            arrive.directories += leave.directories;
        } else {
            self.names.change_parent(*from_parent, leave, at);
        }
        self.names.change_parent(*to_parent, arrive, at);
    }

    fn learn_refusal(&mut self, request: &Request, error: NamespaceError, at: LogIndex) {
        match (request, error) {
            (Request::Query(Query::Lookup { parent, name }), NamespaceError::NotFound) => {
                self.names.put_entry(*parent, name, None, at);
            }
            (Request::Query(Query::GetXattr { inode, name }), NamespaceError::NoAttribute)
                if !name.starts_with(XATTR_PREFIX) =>
            {
                self.names.put_xattr(*inode, name, None, at);
            }
            _ => {}
        }
    }

    /// What was acknowledged counts, also where the service has not heard of it yet.
    fn with_longer_files(&self, usage: VolumeUsage) -> VolumeUsage {
        let blocks = |bytes: u64| bytes.next_multiple_of(BLOCK_BYTES);
        let more: u64 = self.files.values().map(|file| blocks(file.stored_end()) - blocks(file.base.size)).sum();
        VolumeUsage {
            bytes_used: usage.bytes_used.saturating_add(more),
            bytes_free: usage.bytes_free.saturating_sub(more),
            bytes_available: usage.bytes_available.saturating_sub(more),
            ..usage
        }
    }

    // ---- answers of calls ----

    /// A call whose reply is the outcome itself.
    pub(crate) fn call_answered(&mut self, id: CallId, result: Result<Outcome, ClientError>) {
        let reply = result.and_then(|outcome| {
            Ok(match outcome {
                Outcome::Done => Reply::Done,
                Outcome::Removed { attributes, orphan } => Reply::Removed(gone(attributes, orphan)),
                Outcome::Renamed { replaced, orphan, .. } => {
                    Reply::Removed(replaced.and_then(|replaced| gone(replaced, orphan)))
                }
                Outcome::Entry { mut attributes, .. } | Outcome::Attributes { mut attributes, .. } => {
                    self.show(&mut attributes);
                    Reply::Attributes(attributes)
                }
                Outcome::Created { mut attributes, new, .. } => {
                    self.show(&mut attributes);
                    Reply::Created { attributes, new, handle: None }
                }
                Outcome::Directory { mut entries, end, parent, .. } => {
                    self.show_entries(&mut entries);
                    Reply::Directory { entries, end, parent }
                }
                Outcome::Bytes(bytes) => Reply::Bytes(bytes),
                Outcome::Names(names) => Reply::Names(names),
                Outcome::Usage(usage) => Reply::Usage(self.with_longer_files(usage)),
                Outcome::Locked { in_the_way, .. } => Reply::Locked { granted: in_the_way.is_none() },
                Outcome::Conflict(conflict) => Reply::Conflict(conflict),
                // Calls that open have answers of their own.
                Outcome::OpenElsewhere { .. } => return Err(NamespaceError::Busy.into()),
                Outcome::Early { .. } | Outcome::Numbers { .. } | Outcome::Aborted | Outcome::Leases(_) => {
                    return Err(ClientError::Protocol { detail: "an answer that no call waits for" });
                }
            })
        });
        self.complete(id, reply);
        self.let_names_go(id);
    }

    /// What a call needed to know is known: it goes on.
    pub(crate) fn resume(&mut self, id: CallId, call: Call, result: Result<Outcome, ClientError>) {
        match (call, result) {
            (call @ (Call::Unlink { .. } | Call::Rename { .. } | Call::RemoveDirectory { .. }), result) => {
                let inode = match result {
                    Ok(Outcome::Entry { attributes, .. }) => Some(attributes.inode),
                    _ => None,
                };
                if self.waits(id) {
                    self.remove_known(id, call, inode);
                } else {
                    self.let_names_go(id);
                }
            }
            (_, Err(error)) => self.complete(id, Err(error)),
            (Call::SetAttributes { inode, set }, Ok(Outcome::Attributes { attributes, .. })) if self.waits(id) => {
                if attributes.kind == FileKind::File {
                    self.ensure_file(&attributes, self.control.answered_at);
                }
                self.set_attributes_known(id, inode, set);
            }
            (call @ (Call::SetLock { .. } | Call::TestLock { .. }), Ok(Outcome::Attributes { attributes, .. })) => {
                self.lock_resumed(id, call, attributes.kind);
            }
            (_, Ok(_)) => {}
        }
    }
}

/// The files in an answer whose data may be cached.
fn quiet_files<'a>(kept: &'a Leased, outcome: &'a Outcome) -> impl Iterator<Item = InodeId> + 'a {
    let covers_all = kept.quiet.is_some() && matches!(outcome, Outcome::Directory { .. });
    let files = outcome.attributes().filter(|shown| shown.kind == FileKind::File).map(|shown| shown.inode);
    files.filter(move |inode| kept.quiet == Some(*inode) || (covers_all && !kept.but.contains(inode)))
}

/// What lost a name, if it is gone with that.
fn gone(attributes: Attributes, orphan: bool) -> Option<Box<Attributes>> {
    (attributes.links == 0 && !orphan).then(|| Box::new(attributes))
}

/// How the coming (or going) of an entry changes its directory; the inode's own ctime tells when.
fn entry_change(entries: i64, attributes: &Attributes) -> ParentChange {
    let directories = if attributes.kind == FileKind::Directory { entries } else { 0 };
    ParentChange { entries, directories, stamp: attributes.ctime }
}
