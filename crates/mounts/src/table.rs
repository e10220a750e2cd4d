//! The kernel's mount table, `/proc/self/mountinfo`: the only way to inspect a mount without accessing it.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// The file system type of a Holdfast mount, as `mount(8)` shows it: `fuse` with a subtype.
pub const TYPE: &str = "fuse.holdfast";

/// The type of a Holdfast mount over a loop device, on which `sync` and `umount` wait for unflushed writes.
/// [`Mounted::is_holdfast`] accepts both types.
pub const BLOCK_TYPE: &str = "fuseblk.holdfast";
/// The prefix of a mount's source.
pub const SOURCE_PREFIX: &str = "holdfast:";

/// One entry of the mount table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mounted {
    /// The kernel's mount id.
    pub id: u32,
    /// The id of the parent mount.
    pub parent: u32,
    /// Its device number, `MAJOR:MINOR`.
    pub device: String,
    /// The directory of the file system that is mounted.
    pub root: PathBuf,
    /// The mount point.
    pub point: PathBuf,
    /// Type of the file system.
    pub kind: String,
    /// The mount source, whose meaning depends on the file system.
    pub source: String,
    /// Options of the mount and of the file system, separated by commas.
    pub options: String,
    /// Whether mounts below it propagate to its peers, including those in other namespaces.
    pub shared: bool,
}

/// Returns the topmost mount on exactly this absolute path.
pub fn mounted_at(point: &Path) -> Option<Mounted> {
    mounted().into_iter().rfind(|mounted| mounted.point == point)
}

/// Returns all mounts, oldest first.
pub fn mounted() -> Vec<Mounted> {
    mounted_in(OsStr::new("self"))
}

/// Returns the mounts that a process sees, given its name in `/proc`. Empty if the process has exited.
pub fn mounted_in(process: &OsStr) -> Vec<Mounted> {
    parse(&std::fs::read(Path::new("/proc").join(process).join("mountinfo")).unwrap_or_default()).collect()
}

impl Mounted {
    /// Whether it is a Holdfast volume, of either type.
    pub fn is_holdfast(&self) -> bool {
        self.kind == TYPE || self.kind == BLOCK_TYPE
    }

    /// Whether nothing can be changed through it.
    pub fn is_read_only(&self) -> bool {
        self.options.split(',').any(|word| word == "ro")
    }
}

/// Returns the directory that a mount covers, as a device and a path within the underlying file system. Copies of a
/// mount that the kernel propagates to bind mounts and containers all give the same result. Returns `None` if the
/// parent mount is not in `table`.
pub fn place_of<'a>(table: &'a [Mounted], mounted: &Mounted) -> Option<(&'a str, PathBuf)> {
    let beneath = table.iter().find(|other| other.id == mounted.parent)?;
    let below = mounted.point.strip_prefix(&beneath.point).ok()?;
    Some((&beneath.device, beneath.root.join(below)))
}

/// Like [`place_of`] for an absolute path, whether or not anything is mounted on it.
pub fn place_at<'a>(table: &'a [Mounted], path: &Path) -> Option<(&'a str, PathBuf)> {
    let (beneath, inside) = within(table.iter().filter(|other| other.point != path), path)?;
    Some((&beneath.device, inside))
}

/// The mount through which an absolute path is seen, and the path within its file system.
pub fn seen_through<'a>(table: &'a [Mounted], path: &Path) -> Option<(&'a Mounted, PathBuf)> {
    within(table.iter().filter(|mounted| path.starts_with(&mounted.point) && !is_covered(table, mounted)), path)
}

/// The Holdfast volume that stores a directory, which need not exist yet. It looks through loop devices.
pub fn volume_beneath(directory: &Path) -> Option<String> {
    let table = mounted();
    let mut path = std::path::absolute(directory).ok()?;
    // Each round passes a mount, so there can be no more.
    for _ in 0..table.len() {
        let real = path.ancestors().find_map(|path| path.canonicalize().ok())?;
        let (there, _) = seen_through(&table, &real)?;
        if there.is_holdfast() {
            return Some(there.source.strip_prefix(SOURCE_PREFIX).unwrap_or(&there.source).to_owned());
        }
        let image = std::fs::read_to_string(format!("/sys/dev/block/{}/loop/backing_file", there.device)).ok()?;
        path = image.trim_end_matches('\n').into();
    }
    None
}

/// The reason to refuse a new data directory, if a Holdfast volume stores it.
pub fn refusal_of_data(directory: &Path) -> Option<String> {
    volume_beneath(directory).map(|volume| {
        format!(
            "it is on the Holdfast volume {volume:?}, and a server cannot store its data in Holdfast. Use a directory \
             on a disk; on Kubernetes, give the servers another storage class"
        )
    })
}

/// Whether a mount's own path leads elsewhere, because another mount lies on it or on a directory above it.
pub fn is_covered(table: &[Mounted], mounted: &Mounted) -> bool {
    // Ignore mounts on `/`: they hide nothing, because a process keeps its old root directory.
    let others = || table.iter().filter(|other| other.point != Path::new("/"));
    let parent = |of: &&Mounted| table.iter().find(|other| other.id == of.parent && other.id != of.id);
    let is_below_sibling = |of: &Mounted| {
        others().any(|other| other.parent == of.parent && other.point != of.point && of.point.starts_with(&other.point))
    };
    others().any(|other| other.parent == mounted.id && other.point == mounted.point)
        || std::iter::successors(Some(mounted), parent).take(table.len()).any(is_below_sibling)
}

fn within<'a>(mounts: impl Iterator<Item = &'a Mounted>, path: &Path) -> Option<(&'a Mounted, PathBuf)> {
    let around = mounts.filter(|mounted| path.starts_with(&mounted.point));
    // The last mount on a directory hides the others, and `max_by_key` returns the last maximum.
    let mounted = around.max_by_key(|mounted| mounted.point.components().count())?;
    let below = path.strip_prefix(&mounted.point).ok()?;
    Some((mounted, mounted.root.join(below)))
}

/// The number of the device that is mounted on exactly this path, `MAJOR:MINOR`.
pub fn device_of(point: &Path) -> Option<String> {
    mounted_at(point).map(|mounted| mounted.device)
}

/// Whether the device `MAJOR:MINOR` is mounted anywhere in this process's namespace.
pub fn is_mounted(device: &str) -> bool {
    mounted().iter().any(|mounted| mounted.device == device)
}

/// Lines are `id parent device root point options [tags] - type source options`.
fn parse(table: &[u8]) -> impl Iterator<Item = Mounted> + '_ {
    table.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.split(|byte| *byte == b' ');
        let mut number = || std::str::from_utf8(fields.next()?).ok()?.parse().ok();
        let id = number()?;
        let parent = number()?;
        let device = String::from_utf8(fields.next()?.to_vec()).ok()?;
        let mut path = || Some(PathBuf::from(OsString::from_vec(unescape(fields.next()?))));
        let root = path()?;
        let point = path()?;
        let of_mount = String::from_utf8_lossy(fields.next()?).into_owned();
        let tags: Vec<_> = fields.by_ref().take_while(|field| *field != b"-").collect();
        let shared = tags.iter().any(|tag| tag.starts_with(b"shared:"));
        let kind = String::from_utf8(fields.next()?.to_vec()).ok()?;
        let source = String::from_utf8_lossy(&unescape(fields.next()?)).into_owned();
        let of_file_system = String::from_utf8_lossy(fields.next()?).into_owned();
        let options = format!("{of_mount},{of_file_system}");
        Some(Mounted { id, parent, device, root, point, kind, source, options, shared })
    })
}

/// Decodes the octal escapes (`\040`) of blanks, tabs, newlines and backslashes.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&first, tail)) = rest.split_first() {
        let octal = (first == b'\\').then(|| tail.get(..3)).flatten().and_then(|digits| {
            digits.iter().try_fold(0u16, |n, digit| digit.is_ascii_digit().then(|| n * 8 + u16::from(digit - b'0')))
        });
        match octal.and_then(|n| u8::try_from(n).ok()) {
            Some(byte) => {
                bytes.push(byte);
                rest = &tail[3..];
            }
            None => {
                bytes.push(first);
                rest = tail;
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_table_parses_escapes_and_optional_fields() {
        let table = b"36 35 98:0 /mnt1 /mnt/a\\040b\\134c rw,noatime master:1 shared:2 - ext4 /dev/root rw\n\
            40 35 0:51 / /mnt rw - fuse.holdfast holdfast:main rw,user_id=0\nbroken\n";
        let mounts: Vec<_> = parse(table).collect();
        let expected = [
            Mounted {
                id: 36,
                parent: 35,
                device: "98:0".into(),
                root: "/mnt1".into(),
                point: "/mnt/a b\\c".into(),
                kind: "ext4".into(),
                source: "/dev/root".into(),
                options: "rw,noatime,rw".into(),
                shared: true,
            },
            Mounted {
                id: 40,
                parent: 35,
                device: "0:51".into(),
                root: "/".into(),
                point: "/mnt".into(),
                kind: "fuse.holdfast".into(),
                source: "holdfast:main".into(),
                options: "rw,rw,user_id=0".into(),
                shared: false,
            },
        ];
        assert_eq!(mounts, expected);
        assert_eq!(place_of(&mounts, &mounts[0]), None, "what is beneath is not in the table");
        assert_eq!(mounted_at(Path::new("/proc")).map(|mounted| mounted.kind), Some("proc".into()));
    }

    #[test]
    fn propagated_copies_share_a_place_but_bind_mounts_do_not() {
        // The volume's mount point is visible at two paths, and the volume is bind-mounted at a third.
        let table = b"1 0 8:1 / / rw - ext4 /dev/a rw\n\
            2 1 8:2 / /data rw - ext4 /dev/b rw\n\
            3 1 8:2 /kubelet /var/lib/kubelet rw - ext4 /dev/b rw\n\
            4 2 0:51 / /data/kubelet/staging rw - fuse.holdfast holdfast:v rw\n\
            5 3 0:51 / /var/lib/kubelet/staging rw - fuse.holdfast holdfast:v rw\n\
            6 3 0:51 / /var/lib/kubelet/pod rw - fuse.holdfast holdfast:v rw\n";
        let mounts: Vec<_> = parse(table).collect();
        let place = |n: usize| place_of(&mounts, &mounts[n]);
        assert_eq!(place(3), Some(("8:2", "/kubelet/staging".into())));
        assert_eq!(place(4), place(3));
        assert_eq!(place(5), Some(("8:2", "/kubelet/pod".into())));
        for (n, mounted) in mounts.iter().enumerate().skip(1) {
            assert_eq!(place_at(&mounts, &mounted.point), place(n), "{mounted:?}");
        }
        assert_eq!(place_at(&mounts, Path::new("/data/new")), Some(("8:2", "/new".into())));
    }
}
