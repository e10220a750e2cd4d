//! Names that go or change: what they name may be open here, or have bytes that are not safe yet.

use crate::call::{Call, CallId};
use crate::control::Purpose;
use crate::core::ClientCore;
use crate::error::ClientError;
use crate::file::{File, Waiter};
use crate::names::Found;
use holdfast_types::{FileName, InodeId, MapVersion};
use holdfast_wire::lease::Rights;
use holdfast_wire::level::Level;
use holdfast_wire::namespace::{Attributes, FileKind, Mutation, NamespaceError, Outcome, Query, RenameMode};
use std::collections::VecDeque;

impl ClientCore {
    /// What takes the place of a file must be there when that one is gone: its bytes go first.
    pub(crate) fn remove_or_rename(&mut self, id: CallId, call: Call) {
        if matches!(call, Call::Rename { mode: RenameMode::Whiteout { .. }, .. }) {
            if self.cluster.map.version == MapVersion(0) {
                return self.cluster.awaiting_map.push((id, call));
            }
            // An older server could not decode the request, and a mutation is never given up.
            if self.cluster.map.level() < Level::V2 {
                return self.complete(id, Err(NamespaceError::Invalid.into()));
            }
        }
        if let Call::Rename { from_parent, from_name, .. } = &call
            && matches!(self.named_now(*from_parent, from_name), Found::Unknown)
            && (self.reconnect.dropped.has_files()
                || self
                    .files
                    .values()
                    .any(|file| !self.shares_file(file.inode) && (!file.is_clean() || file.needs_publish(true))))
        {
            // It may be one of those: after an earlier life of this client, or beside others, not all names are known.
            let query = Query::Lookup { parent: *from_parent, name: from_name.clone() };
            return self.ask(query, Purpose::Named(id, Box::new(call)));
        }
        let from = match &call {
            Call::Rename { from_parent, from_name, .. } => match self.named_now(*from_parent, from_name) {
                Found::Present(inode) => Some(inode),
                Found::Absent | Found::Unknown => None,
            },
            _ => None,
        };
        self.rename_known(id, call, from);
    }

    /// What a name means, if that may still be believed.
    fn named_now(&mut self, parent: InodeId, name: &FileName) -> Found {
        if self.shares() && (!self.holds_leases() || self.is_releasing(parent)) {
            Found::Unknown
        } else {
            self.names.entry(parent, name)
        }
    }

    /// As above; `from`: what is renamed, unless it is no file with bytes of ours.
    pub(crate) fn rename_known(&mut self, id: CallId, call: Call, from: Option<InodeId>) {
        if !self.waits(id) {
            return;
        }
        let replaces = matches!(&call, Call::Rename { to_parent, to_name, .. }
            if !matches!(self.named_now(*to_parent, to_name), Found::Absent));
        if replaces && from.is_some_and(|inode| self.reconnect.dropped.take_file(inode, &mut self.notes)) {
            return crate::reconnect::fail(self, id);
        }
        if replaces
            && let Some(inode) = from.filter(|inode| !self.shares_file(*inode))
            && let Some(file) = self.files.get_mut(&inode)
            && (!file.is_clean() || file.needs_publish(true))
        {
            let target = file.number_next - 1;
            file.await_sync(target, true, Waiter::Rename(id, Box::new(call)));
            self.touched.insert(inode);
            return;
        }
        self.remove_name(id, call);
    }

    /// Takes the names that a call changes for itself, if nobody has them; else the call begins anew when they are free.
    pub(crate) fn hold_names(&mut self, id: CallId, call: Call) -> Option<Call> {
        let names = names_changed(&call);
        for name in &names {
            if let Some(waiting) = self.changing_names.get_mut(name) {
                waiting.push_back((id, call));
                return None;
            }
        }
        self.changing_names.extend(names.iter().map(|name| (name.clone(), VecDeque::new())));
        self.names_held.insert(id, names);
        Some(call)
    }

    /// A call has changed its names, or never will.
    pub(crate) fn let_names_go(&mut self, id: CallId) {
        for name in self.names_held.remove(&id).unwrap_or_default() {
            for (id, call) in self.changing_names.remove(&name).unwrap_or_default() {
                self.start(id, call);
            }
        }
    }

    pub(crate) fn remove_name(&mut self, id: CallId, call: Call) {
        let Some(call) = self.hold_names(id, call) else { return };
        let Some((parent, name)) = target_of(&call).map(|(parent, name)| (parent, name.clone())) else { return };
        let is_leased = self.rights(parent).has(Rights::CHANGE);
        let found = if is_leased { self.names.entry(parent, &name) } else { Found::Unknown };
        match found {
            Found::Present(inode) => self.remove_known(id, call, Some(inode)),
            Found::Absent => self.remove_known(id, call, None),
            // An inode that is open here, or is opened meanwhile, must be named, or it would be purged: the service may forget on the way
            // that it is on record as open.
            Found::Unknown if is_leased || self.files.values().any(|f| f.is_open()) => {
                self.ask(Query::Lookup { parent, name }, Purpose::Resume(id, Box::new(call)));
            }
            Found::Unknown => self.remove_known(id, call, None),
        }
    }

    /// `inode`: what the name that goes away is believed to name.
    pub(crate) fn remove_known(&mut self, id: CallId, call: Call, inode: Option<InodeId>) {
        // The request names the cached target, which keeps its leases. So opens of it must wait here.
        let inode = inode.or_else(|| match target_of(&call).map(|(parent, name)| self.names.entry(parent, name)) {
            Some(Found::Present(inode)) => Some(inode),
            _ => None,
        });
        // An open under way may be answered before the removal is made.
        let is_open =
            |inode: &InodeId| self.files.get(inode).is_some_and(File::is_open) || self.opening.contains_key(inode);
        let open = inode.filter(is_open);
        let guarded = inode.filter(|i| !is_open(i) && !matches!(call, Call::RemoveDirectory { .. }));
        let mutation = match call {
            Call::Unlink { parent, name } => Mutation::Unlink { parent, name, open },
            Call::RemoveDirectory { parent, name } => Mutation::RemoveDirectory { parent, name },
            Call::Rename { from_parent, from_name, to_parent, to_name, mode } => {
                Mutation::Rename { from_parent, from_name, to_parent, to_name, mode, open }
            }
            _ => return,
        };
        if let Some(inode) = guarded {
            self.removing.entry(inode).or_default();
        }
        self.mutate(mutation, Purpose::Remove(id, guarded));
    }

    pub(crate) fn removed(&mut self, id: CallId, guarded: Option<InodeId>, mut result: Result<Outcome, ClientError>) {
        if let Ok(
            Outcome::Removed { attributes, orphan } | Outcome::Renamed { replaced: Some(attributes), orphan, .. },
        ) = &mut result
        {
            // What is buffered belongs to how it was last, before it is dropped.
            self.show(attributes);
            let inode = attributes.inode;
            if self.lost_name(attributes, *orphan) && self.is_limited() {
                // Whoever removes a file makes room with that: it is there when he hears of it.
                self.closing_removed.insert(inode, (id, result));
                return self.go_on_removed(guarded);
            }
        }
        self.call_answered(id, result);
        self.go_on_removed(guarded);
    }

    /// What the name meant is known to be gone, or not.
    fn go_on_removed(&mut self, guarded: Option<InodeId>) {
        let parked = guarded.and_then(|inode| self.removing.remove(&inode));
        for (id, call) in parked.into_iter().flatten() {
            self.start(id, call);
        }
    }

    /// An inode has a name less. Returns whether it goes for good when the service has heard that it is closed here, which it is told now.
    fn lost_name(&mut self, attributes: &Attributes, orphan: bool) -> bool {
        if attributes.links > 0 || attributes.kind == FileKind::Directory {
            return false;
        }
        let waits = self.removing.get(&attributes.inode).is_some_and(|parked| !parked.is_empty());
        let opening = waits || self.opening.contains_key(&attributes.inode);
        match self.files.get_mut(&attributes.inode) {
            Some(file) if orphan => {
                (file.opener, file.recorded) = (true, true);
                let over = !file.is_open() && self.write_leases.rights(file.inode).has(Rights::BUFFER_DATA) && !opening;
                // What is under way to storage may take as long as that does.
                let soon = over && file.sending.is_empty();
                if over {
                    // Nobody has it open, here or elsewhere: what waits here is of no use.
                    self.vanished(attributes.inode);
                }
                self.touched.insert(attributes.inode);
                return soon;
            }
            Some(_) => self.vanished(attributes.inode),
            None if orphan && self.opening.contains_key(&attributes.inode) => {
                // Whether it may be open here is for the open to say that is under way.
                self.ensure_file(attributes, self.control.answered_at).opener = true;
            }
            None if orphan => {
                // Closed while the removal was under way: nobody here needs it.
                self.mutate(
                    Mutation::Close { inode: attributes.inode, keep_reading: false },
                    Purpose::Close(attributes.inode),
                );
            }
            None => self.pages.remove_file(attributes.inode),
        }
        false
    }
}

/// The name that a call removes or replaces.
fn target_of(call: &Call) -> Option<(InodeId, &FileName)> {
    match call {
        Call::Unlink { parent, name } | Call::RemoveDirectory { parent, name } => Some((*parent, name)),
        Call::Rename { to_parent, to_name, .. } => Some((*to_parent, to_name)),
        _ => None,
    }
}

/// The names that a call changes.
fn names_changed(call: &Call) -> Vec<(InodeId, FileName)> {
    match call {
        Call::Create { parent, name, .. }
        | Call::Link { parent, name, .. }
        | Call::Unlink { parent, name }
        | Call::RemoveDirectory { parent, name } => vec![(*parent, name.clone())],
        Call::Rename { from_parent, from_name, to_parent, to_name, .. } => {
            let mut names = vec![(*from_parent, from_name.clone()), (*to_parent, to_name.clone())];
            names.dedup();
            names
        }
        _ => Vec::new(),
    }
}
