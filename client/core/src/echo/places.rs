//! Decides under which names an echo may show an inode, so that the kernel keeps the names that programs use.
//!
//! An event invites a lookup of its name. If the volume no longer has the directory there that the kernel has, the kernel
//! drops the name, with the mounts below it. Hence the invariant: an echo gives a directory that is in use only the name
//! that it has in the volume, however far the feed is behind.

use super::host::{Actor, Cached, Echo, Failed, Host, Spot};
use super::names::directory;
use holdfast_types::InodeId;
use holdfast_wire::changes::{Name, Node};
use holdfast_wire::namespace::FileKind;

/// How often an echo is tried while programs look its names up or use them. One that polls a name would win every time.
const ATTEMPTS: usize = 4;

/// Tries an echo until no program uses its names or looks them up in between. Returns whether it has raised its events.
pub(super) fn attempt<H: Host>(host: &mut H, mut choose: impl FnMut(&mut H) -> Result<Echo, Failed>) -> bool {
    for left in (0..ATTEMPTS).rev() {
        match choose(host).and_then(|echo| host.perform(&echo)) {
            Err(Failed::Raced) => {}
            Err(Failed::InUse(node)) if left > 0 && host.release(node) => {}
            result => return result.is_ok(),
        }
    }
    false
}

/// Where an echo has to show a name: offstage, if nothing can watch its directory.
pub(super) fn spot_of(host: &mut impl Host, name: &Name) -> Spot {
    if host.has(directory(name.parent)) { reached(host, name) } else { Spot::Offstage }
}

pub(super) fn reached(host: &mut impl Host, name: &Name) -> Spot {
    if host.reach(name.parent) { Spot::At(name.clone()) } else { Spot::Offstage }
}

pub(super) fn inspect(host: &mut impl Host, spot: &Spot, subject: Node) -> Cached {
    match spot {
        Spot::At(name) => host.inspect(name, subject.inode, true),
        Spot::Offstage => Cached::Nothing,
    }
}

/// The inode itself if that is allowed and may be watched, and otherwise its double.
pub(super) fn cast(host: &mut impl Host, node: Node, may_be_real: bool) -> Actor {
    if may_be_real && host.has(node) { Actor::Real(node) } else { Actor::Double(node) }
}

/// Whether an inode may be shown under its old name. A directory has one name, so the kernel would move it back there.
pub(super) fn may_show(host: &mut impl Host, node: Node, old: &Name, new: (&Name, Cached)) -> bool {
    node.kind != FileKind::Directory
        || host.name_of(node.inode).is_none_or(|name| name == *old || (&name, Cached::Nothing) == new)
}

/// Fails unless an echo may show `shown` under a name, and then change the name.
pub(super) fn require_free(
    host: &mut impl Host,
    name: &Name,
    cached: Cached,
    shown: Option<Actor>,
) -> Result<(), Failed> {
    let used = match cached {
        Cached::Nothing => None,
        Cached::Inode(held) if held.kind == FileKind::Directory && shown != Some(Actor::Real(held)) => Some(held),
        Cached::Inode(held) => host.look_up(name)?.filter(|current| *current == held),
        Cached::Unknown => host.look_up(name)?.filter(|current| host.has(*current)),
    };
    used.map_or(Ok(()), |used| Err(Failed::InUse(used)))
}

/// Whether a directory is in use, and a later rename has already taken this name from it.
pub(super) fn has_moved_on(host: &mut impl Host, node: Node, name: &Name) -> bool {
    if node.kind != FileKind::Directory || !host.has(node) {
        return false;
    }
    let Some(place) = host.name_of(node.inode) else { return false };
    host.look_up(name) != Ok(Some(node)) && is_in_use(host, node, &place) && host.true_name_of(node.inode).is_some()
}

fn is_in_use(host: &mut impl Host, node: Node, place: &Name) -> bool {
    if host.inspect(place, node.inode, true) == Cached::Nothing {
        return false;
    }
    !host.release(node) || host.inspect(place, node.inode, true) != Cached::Nothing
}

/// Renames a directory that is in use to the name that it has in the volume, and so each directory that was there.
pub(super) fn bring_home(host: &mut impl Host, inode: InodeId) {
    let mut next = Some(directory(inode));
    for _ in 0..ATTEMPTS {
        next = next.and_then(|node| move_home(host, node));
    }
}

/// Returns the directory that has got the old name in exchange.
fn move_home(host: &mut impl Host, node: Node) -> Option<Node> {
    let place = host.name_of(node.inode)?;
    if host.look_up(&place) == Ok(Some(node)) || !is_in_use(host, node, &place) {
        return None;
    }
    let home = host.true_name_of(node.inode).filter(|home| *home != place)?;
    let [from, to] = [&place, &home].map(|name| reached(host, name));
    let mut displaced = None;
    let is_raised = attempt(host, |host| {
        inspect(host, &from, node);
        displaced = match inspect(host, &to, node) {
            Cached::Inode(held) if held.kind == FileKind::Directory && held != node => Some(held),
            cached => require_free(host, &home, cached, None).map(|()| None)?,
        };
        let (actor, target) = (Actor::Real(node), displaced.map(Actor::Real));
        Ok(Echo::Rename { from: from.clone(), to: to.clone(), actor, target, is_exchange: target.is_some() })
    });
    displaced.filter(|_| is_raised)
}
