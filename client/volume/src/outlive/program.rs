//! The copy of the program that mounts run, on the host's disk.
//!
//! ```text
//! HOME/holdfast            the program; supervisors look for a newer version at this fixed path
//! HOME/libraries           a link to ...
//! HOME/libraries-DIGEST/   the loader and the libraries of the plugin's image, which work only as a matching set
//! ```
//! Invariants:
//! * Libraries are copied before the program that needs them.
//! * The program file is replaced only if something differs, so a plain restart of the plugin disturbs no mount.
//! * Nothing is synced or trusted: no mount survives a reboot, and each starting plugin compares every byte.

use super::error::{OutliveError, cannot};
use super::files::{make, replace};
use crate::ledger::digest;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

pub(super) const PROGRAM: &str = "holdfast";
pub(super) const LIBRARIES: &str = "libraries";

/// A program's libraries and loader, as glibc's loader reports them. Empty for a static program.
pub(super) fn libraries(program: &Path) -> Result<Vec<PathBuf>, OutliveError> {
    let asked = Command::new(program).arg("--version").env("LD_TRACE_LOADED_OBJECTS", "1").output();
    let said = asked.map_err(cannot("run", program))?;
    if !said.status.success() {
        return Err(cannot("list the libraries of", program)(io::Error::other(said.status.to_string())));
    }
    let text = String::from_utf8_lossy(&said.stdout);
    // `NAME => PATH (ADDRESS)`, or `PATH (ADDRESS)`
    let paths = text.lines().filter_map(|line| line.split_whitespace().find(|word| word.starts_with('/')));
    Ok(paths.map(PathBuf::from).collect())
}

/// Installs this program and its libraries in `home`, and removes older files. Running processes keep theirs.
pub(super) fn install(program: &Path, home: &Path) -> Result<(), OutliveError> {
    let libraries = libraries(program)?;
    let contents = libraries.iter().map(|library| content(library).map_err(cannot("read", library)));
    let name = format!("{LIBRARIES}-{}", digest(&contents.collect::<Result<String, _>>()?));
    let directory = home.join(&name);
    let link = home.join(LIBRARIES);
    make(&directory)?;
    for library in &libraries {
        copy(library, &directory.join(library.file_name().unwrap_or_default()), false)?;
    }
    let other_libraries = !std::fs::read_link(&link).is_ok_and(|to| to == Path::new(&name));
    if other_libraries {
        replace(&link, |new| std::os::unix::fs::symlink(&name, new))?;
    }
    copy(program, &home.join(PROGRAM), other_libraries)?;
    for entry in std::fs::read_dir(home).map_err(cannot("list", home))?.flatten() {
        if entry.path() != directory && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            std::fs::remove_dir_all(entry.path()).map_err(cannot("remove", entry.path()))?;
        }
    }
    Ok(())
}

/// A digest of a file's content.
fn content(file: &Path) -> io::Result<String> {
    Ok(blake3::Hasher::new().update_reader(File::open(file)?)?.finalize().to_string())
}

/// Copies a file if it differs, or if `anyway` is set.
fn copy(from: &Path, to: &Path, anyway: bool) -> Result<(), OutliveError> {
    if !anyway && content(to).is_ok_and(|has| content(from).is_ok_and(|wanted| has == wanted)) {
        return Ok(());
    }
    replace(to, |new| std::fs::copy(from, new).map(drop))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn program_copy_is_replaced_only_when_it_differs() {
        let folder = tempfile::tempdir().expect("a folder");
        let home = folder.path();
        let copy = folder.path().join(PROGRAM);
        let installed = |program: &str| {
            install(Path::new(program), home).expect("installed");
            assert_eq!(content(&copy).expect("there"), content(Path::new(program)).expect("there"));
            for library in libraries(Path::new(program)).expect("listed") {
                let kept = home.join(LIBRARIES).join(library.file_name().expect("a name"));
                assert_eq!(content(&kept).expect("there"), content(&library).expect("there"));
            }
            assert_eq!(std::fs::read_dir(home).expect("listed").count(), 3, "nothing older is left");
            copy.metadata().expect("there").ino()
        };
        let first = installed("/bin/true");
        assert_eq!(installed("/bin/true"), first);
        // A power cut may leave them like this.
        for file in [&copy, &home.join(LIBRARIES).join("libc.so.6")] {
            std::fs::write(file, "").expect("emptied");
        }
        let mended = installed("/bin/true");
        assert_ne!(installed("/bin/bash"), mended);
    }
}
