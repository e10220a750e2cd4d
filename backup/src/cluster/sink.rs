//! A volume as the target of a restore, or of a standby's follower.

use super::preallocation::Preallocations;
use super::session::Session;
use crate::format::Entry;
use crate::volume::{Answer, Editor, Sink};
use bytes::Bytes;
use futures_util::{FutureExt, TryFutureExt};
use holdfast_client::{Call, Client, ClientError, HandleId, OpenMode, Reply, ZeroMode};
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::acl;
use holdfast_wire::namespace::{NamespaceError, NewNode, RenameMode, SetAttributes, SetTime, XattrMode};
use holdfast_wire::open::{OPEN_WAIT_XATTR, OPEN_XATTR, OpenPolicy};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;

pub struct VolumeSink {
    client: Client,
    root: InodeId,
    handles: Mutex<HashMap<InodeId, HandleId>>,
    preallocations: Option<Preallocations>,
}

impl VolumeSink {
    pub fn new(session: &Session) -> Self {
        Self {
            client: session.client.clone(),
            root: session.root.inode,
            handles: Mutex::default(),
            preallocations: None,
        }
    }

    /// A sink whose files get the preallocated space of their originals. A backup does not record that.
    pub fn with_preallocations(session: &Session, preallocations: Preallocations) -> Self {
        Self { preallocations: Some(preallocations), ..Self::new(session) }
    }
}

/// The attributes that restore an inode's own policy.
fn policy_attributes(policy: Option<OpenPolicy>) -> Vec<(&'static [u8], String)> {
    [OPEN_XATTR, OPEN_WAIT_XATTR].into_iter().filter_map(|name| Some((name, policy?.attribute(name)?))).collect()
}

impl Sink for VolumeSink {
    fn root(&self) -> InodeId {
        self.root
    }

    fn make<'a>(&'a self, parent: InodeId, name: &'a FileName, entry: &'a Entry) -> Answer<'a, InodeId> {
        async move {
            let open = (entry.node == NewNode::File).then(|| OpenMode { write: true, ..OpenMode::default() });
            // The set-id bits come last, because a directory's children would inherit its group.
            let name = name.clone();
            let node = entry.node.clone();
            let mode = entry.mode & 0o777;
            let uid = entry.uid;
            let gid = entry.gid;
            let call = Call::Create { parent, name, node, mode, umask: 0, uid, gid, exclusive: true, open };
            let Reply::Created { attributes, handle, .. } = self.client.ask(call).await? else {
                return Err(ClientError::Protocol { detail: "the reply does not match the call" }.into());
            };
            self.handles.lock().extend(handle.map(|handle| (attributes.inode, handle)));
            Ok(attributes.inode)
        }
        .boxed()
    }

    fn write(&self, inode: InodeId, offset: u64, data: Bytes) -> Answer<'_, ()> {
        let handle = self.handles.lock().get(&inode).copied();
        let length = data.len();
        async move {
            let written = self.client.write(handle.ok_or(ClientError::BadHandle)?, offset, data).await?;
            if written as usize == length { Ok(()) } else { Err(ClientError::NoSpace.into()) }
        }
        .boxed()
    }

    fn close(&self, inode: InodeId, extend_to: Option<u64>) -> Answer<'_, ()> {
        let handle = self.handles.lock().remove(&inode);
        async move {
            let handle = handle.ok_or(ClientError::BadHandle)?;
            if extend_to.is_some() {
                self.client
                    .set_attributes(inode, SetAttributes { size: extend_to, ..SetAttributes::default() })
                    .await?;
            }
            self.client.flush(handle).await?;
            Ok(self.client.release(handle).await?)
        }
        .boxed()
    }

    fn set_xattr(&self, inode: InodeId, name: Bytes, value: Bytes) -> Answer<'_, ()> {
        let call = match &name[..] {
            acl::ACCESS | acl::DEFAULT => Call::SetAcl {
                inode,
                default: name[..] == *acl::DEFAULT,
                value: Some(value),
                clear_set_group_id: false,
            },
            _ => Call::SetXattr { inode, name, value, mode: XattrMode::Set },
        };
        async move { self.client.ask(call).await.map(drop) }.err_into().boxed()
    }

    fn finish<'a>(&'a self, inode: InodeId, entry: &'a Entry, atime: Timestamp) -> Answer<'a, ()> {
        async move {
            for (name, value) in policy_attributes(entry.open) {
                self.client.set_xattr(inode, Bytes::from_static(name), value.into(), XattrMode::Set).await?;
            }
            let is_root = inode == self.root;
            let set = SetAttributes {
                mode: (!matches!(entry.node, NewNode::Symlink(_))).then_some(entry.mode),
                uid: is_root.then_some(entry.uid),
                gid: is_root.then_some(entry.gid),
                atime: Some(SetTime::At(atime)),
                mtime: Some(SetTime::At(entry.mtime)),
                ..SetAttributes::default()
            };
            self.client.set_attributes(inode, set).await?;
            Ok(())
        }
        .boxed()
    }

    fn link(&self, inode: InodeId, parent: InodeId, name: FileName) -> Answer<'_, ()> {
        async move { self.client.link(inode, parent, name).await.map(drop) }.err_into().boxed()
    }
}

impl Editor for VolumeSink {
    fn open(&self, inode: InodeId) -> Answer<'_, ()> {
        async move {
            let opened = self.client.open(inode, OpenMode { write: true, ..OpenMode::default() }).await?;
            self.handles.lock().insert(inode, opened.handle);
            Ok(())
        }
        .boxed()
    }

    fn truncate(&self, inode: InodeId, size: u64) -> Answer<'_, ()> {
        let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
        self.client.set_attributes(inode, set).map_ok(drop).err_into().boxed()
    }

    fn punch(&self, inode: InodeId, range: Range<u64>) -> Answer<'_, ()> {
        let handle = self.handles.lock().get(&inode).copied();
        let offset = range.start;
        let length = range.end - range.start;
        async move {
            let handle = handle.ok_or(ClientError::BadHandle)?;
            self.client.ask(Call::Zero { handle, offset, length, mode: ZeroMode::KeepSize }).await.map(drop)
        }
        .err_into()
        .boxed()
    }

    fn make_directory(&self, parent: InodeId, name: FileName) -> Answer<'_, InodeId> {
        self.client.make(parent, name, NewNode::Directory, 0o700).map_ok(|made| made.inode).err_into().boxed()
    }

    fn rename(&self, from: (InodeId, FileName), to: (InodeId, FileName)) -> Answer<'_, ()> {
        self.client.rename(from, to, RenameMode::NoReplace).err_into().boxed()
    }

    fn remove(&self, parent: InodeId, name: FileName, is_directory: bool) -> Answer<'_, ()> {
        match is_directory {
            true => self.client.remove_directory(parent, name).err_into().boxed(),
            false => self.client.unlink(parent, name).err_into().boxed(),
        }
    }

    fn reset<'a>(&'a self, inode: InodeId, entry: &'a Entry, may_have_policy: bool) -> Answer<'a, ()> {
        async move {
            // Before the attributes, because it may change the file's times and privileges.
            if let Some(preallocations) = self.preallocations.as_ref().filter(|_| entry.size > 0) {
                preallocations.carry(entry.inode, &self.client, inode).await?;
            }
            let owner = SetAttributes { uid: Some(entry.uid), gid: Some(entry.gid), ..SetAttributes::default() };
            let has_xattrs = self.client.set_attributes(inode, owner).await?.xattrs;
            let mut names = if has_xattrs { self.client.xattrs(inode).await? } else { Vec::new() };
            if may_have_policy && matches!(entry.node, NewNode::File | NewNode::Directory) {
                names.push(Bytes::from_static(OPEN_XATTR));
            }
            for name in names {
                let default = name[..] == *acl::DEFAULT;
                let call = match &name[..] {
                    acl::ACCESS | acl::DEFAULT => {
                        Call::SetAcl { inode, default, value: None, clear_set_group_id: false }
                    }
                    _ => Call::RemoveXattr { inode, name },
                };
                match self.client.ask(call).await {
                    Ok(_) | Err(ClientError::Namespace(NamespaceError::NoAttribute)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Ok(())
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_wire::open::OpenRule;

    #[test]
    fn a_wait_without_a_rule_is_restored_without_one() {
        let wait = (OPEN_WAIT_XATTR, "7".to_owned());
        let only_wait = Some(OpenPolicy::only_wait(7));
        assert_eq!(policy_attributes(only_wait), std::slice::from_ref(&wait));
        let with_rule = Some(OpenPolicy { rule: OpenRule::Shared, wait: 7 });
        assert_eq!(policy_attributes(with_rule), [(OPEN_XATTR, "shared".to_owned()), wait]);
    }
}
