//! What the choice of echoes needs from the shell: facts about the kernel and the volume, and the echoes themselves.

use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::changes::{Cursor, Name, Node};
use std::time::Duration;

/// Where an echo finds an inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Spot {
    /// Under this name.
    At(Name),
    /// In a directory that only echoes can see, so only watches on the inode itself hear of it.
    Offstage,
}

/// The inode that the kernel is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Actor {
    /// The inode itself, whose watches hear of the echo too.
    Real(Node),
    /// An empty inode of the same type that no program can use.
    Double(Node),
}

impl Actor {
    /// The inode that it is, or stands for.
    pub fn node(self) -> Node {
        let (Self::Real(node) | Self::Double(node)) = self;
        node
    }
}

/// An event that changes no name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Touch {
    /// `MODIFY`
    Modify,
    /// `CLOSE_WRITE`
    Close,
    /// `ATTRIB`
    Attrib,
}

/// One system call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Echo {
    /// Creates a double of the inode.
    Create(Name, Node),
    /// Removes a name.
    Remove(Spot, Actor),
    Rename {
        /// The old name.
        from: Spot,
        /// The new name.
        to: Spot,
        /// The inode that moves.
        actor: Actor,
        /// The inode under the new name.
        target: Option<Actor>,
        /// The target gets the old name.
        is_exchange: bool,
    },
    /// Touches an inode. If a program looks the name up meanwhile, it touches what that program has found.
    Touch(Spot, Actor, Touch),
    /// Raises `ATTRIB` on a directory, wherever the kernel has it.
    TouchDirectory(InodeId),
}

/// What the kernel has under a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cached {
    /// No inode.
    Nothing,
    /// This inode, which a program may be using.
    Inode(Node),
    /// Perhaps an inode.
    Unknown,
}

/// Why an echo has raised no event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failed {
    /// A program has looked one of the names up since [`Host::inspect`].
    Raced,
    /// The kernel keeps this inode under one of the names.
    InUse(Node),
    /// The kernel has refused it, or the cluster does not answer.
    Refused,
}

/// A name that the volume has now, with its inode's times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    pub name: Name,
    /// The inode.
    pub node: Node,
    /// When it was created.
    pub btime: Timestamp,
    /// When it was written.
    pub mtime: Timestamp,
    /// When it was written, renamed or otherwise changed.
    pub ctime: Timestamp,
    /// The kernel has created the inode, or has had it since before the gap. So its `CREATE` was not missed.
    pub is_familiar: bool,
}

/// The mount's kernel and its volume. Every method may block.
pub trait Host {
    /// Whether the kernel has an inode. A watch keeps it there.
    fn has(&mut self, node: Node) -> bool;
    /// All directories that the kernel has.
    fn directories(&mut self) -> Vec<InodeId>;
    /// All regular files that the kernel has.
    fn files(&mut self) -> Vec<InodeId>;
    /// Whether echoes can use a directory. One that the kernel lacks is looked up, if it is below the mounted one.
    fn reach(&mut self, directory: InodeId) -> bool;
    /// The name under which the kernel has a directory, if that is known.
    fn name_of(&mut self, directory: InodeId) -> Option<Name>;
    /// What the kernel has under a name. With `evict`, it first drops the unused names of that inode and of the one that
    /// is there. The next echo fails if a program looks the name up before it.
    fn inspect(&mut self, name: &Name, subject: InodeId, evict: bool) -> Cached;
    /// Gives the users of an inode's name a moment to let go, and evicts the unused names below a directory. Returns
    /// false if the batch has no time left for that.
    fn release(&mut self, node: Node) -> bool;
    /// Carries out an echo.
    ///
    /// # Errors
    /// If it has raised no event.
    fn perform(&mut self, echo: &Echo) -> Result<(), Failed>;
    /// What a name refers to in the volume now.
    ///
    /// # Errors
    /// If the cluster does not answer.
    fn look_up(&mut self, name: &Name) -> Result<Option<Node>, Failed>;
    /// The entries that these directories had at a position of the feed, or `None` if the cluster cannot tell.
    fn list(&mut self, directories: &[InodeId], at: Cursor) -> Option<Vec<(Name, Node)>>;
    /// Whether a program here has changed a name, and the feed has not shown that yet.
    fn is_changed_here(&mut self, name: &Name) -> bool;
    /// The feed has shown one such change.
    fn on_own_change(&mut self, name: &Name);
    /// The name that a directory has in the volume now.
    fn true_name_of(&mut self, directory: InodeId) -> Option<Name>;
    /// The entries that a directory has now, or `None` if the cluster cannot tell.
    fn list_now(&mut self, directory: InodeId) -> Option<Vec<Listed>>;
    /// Whether a file is known to be open for writing on no host.
    fn is_closed(&mut self, file: InodeId) -> bool;
    /// Whether a file may have changed since a time, or since the kernel has got its attributes.
    fn may_have_changed(&mut self, file: InodeId, since: Timestamp) -> bool;
    /// The time since some fixed moment.
    fn uptime(&mut self) -> Duration;
}
