//! Applies the class parameters for the owner and mode of a volume's root directory.
//!
//! Invariant: they are applied once. A marker on the root is set last, and later changes by pods stay. A clone inherits
//! the marker, so the marker holds the parameters: a clone of a class with other ones gets them too.

use rustix::fs::{Mode, OFlags, XattrFlags, fchmod, fchown, fgetxattr, fsetxattr, open};
use rustix::io::Errno;
use rustix::process::{Gid, Uid};
use std::path::Path;

/// Pods can neither see nor change `trusted.*` attributes.
const MARKER: &str = "trusted.holdfast.root";

/// What a new volume's root directory gets. `None` leaves the default: owner 0, group 0, mode 0755.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Root {
    uid: Option<u32>,
    gid: Option<u32>,
    mode: Option<u32>,
}

impl Root {
    /// The parameters.
    pub(crate) const KEYS: [&str; 3] = ["rootUid", "rootGid", "rootMode"];

    /// Reads [`Self::KEYS`] and ignores other parameters.
    pub(crate) fn parse<'a>(given: impl IntoIterator<Item = (&'a String, &'a String)>) -> Result<Self, String> {
        let mut root = Self::default();
        for (key, value) in given {
            let wrong = |wanted: &str| format!("parameter {key}: {value:?} is not {wanted}");
            let id = || value.parse::<u32>().ok().filter(|id| *id != u32::MAX).ok_or_else(|| wrong("a numeric id"));
            match key.as_str() {
                "rootUid" => root.uid = Some(id()?),
                "rootGid" => root.gid = Some(id()?),
                "rootMode" => {
                    let mode =
                        u32::from_str_radix(value.trim_start_matches("0o"), 8).ok().filter(|mode| *mode <= 0o7777);
                    root.mode = Some(mode.ok_or_else(|| wrong("an octal mode such as \"0770\""))?);
                }
                _ => {}
            }
        }
        Ok(root)
    }

    /// Applies it to a mounted volume, unless that was done before. Blocks.
    pub(crate) fn apply(self, at: &Path) -> Result<(), Errno> {
        if self == Self::default() {
            return Ok(());
        }
        let root = open(at, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
        let marker = [self.uid, self.gid, self.mode].map(|part| part.map(|part| part.to_string()).unwrap_or_default());
        let marker = marker.join(":");
        let mut found = [0u8; 64];
        match fgetxattr(&root, MARKER, &mut found[..]) {
            Ok(length) if found[..length] == *marker.as_bytes() => return Ok(()),
            Ok(_) | Err(Errno::NODATA | Errno::RANGE) => {}
            Err(errno) => return Err(errno),
        }
        if self.uid.is_some() || self.gid.is_some() {
            fchown(&root, self.uid.map(Uid::from_raw), self.gid.map(Gid::from_raw))?;
        }
        if let Some(mode) = self.mode {
            fchmod(&root, Mode::from_raw_mode(mode))?;
        }
        fsetxattr(&root, MARKER, marker.as_bytes(), XattrFlags::empty())
    }
}
