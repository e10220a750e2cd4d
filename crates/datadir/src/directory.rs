//! The layout of an encrypted data directory, and the steps that create, convert and unlock one.
//!
//! ```text
//! DIR/identity or IDENTITY       the marker: names the owner, in a format that earlier releases refuse
//! DIR/wrapped-key, .copy         see `slots`
//! DIR/.lock                      held by the server
//! DIR/encrypted/                 the store, as it is in a plain DIR
//! ```
//!
//! A new directory is a plain one without data, so one sequence serves both:
//!
//! ```text
//! wrapped-key ──▶ encrypting/, copied and verified ──▶ marker ──▶ renamed to encrypted/ ──▶ plain files erased
//! ╰───── a crash leaves the plain store, and starts over ─────╯╰────── a crash leaves the rest to the next start ──────╯
//! ```
//!
//! Invariants:
//! * The marker replaces the plain store's identity, so no release can ever run on a stale plain copy.
//! * `encrypted/` is deleted only in exchange for a verified copy of it.
//! * Only the names that the server's [`Layout`] claims are moved or deleted.
//! * A plain file is overwritten before it is deleted.

use crate::copy::{Tree, overwrite};
use crate::device;
use crate::error::Error;
use crate::fscrypt::{self, KeyId, Policy};
use crate::key::Key;
use crate::slots::{self, DirectoryKey, Slots};
use crate::source::Encryption;
use holdfast_types::readable;
use holdfast_wire::encryption::{Fingerprint, Protection};
use rustix::fs::{AtFlags, CWD, RenameFlags, StatxAttributes, StatxFlags};
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

pub(crate) const STORE: &str = "encrypted";
pub(crate) const UNFINISHED: &str = "encrypting";
/// Each journal locks a file of this name.
const LOCK: &str = ".lock";
/// The marker's name for each kind of server.
const MARKERS: [&str; 2] = ["identity", "IDENTITY"];
/// Every marker ends with this.
pub const MARK: &str = "\nThe data is in encrypted/, and needs its disk key.\n";
/// What a conversion leaves free beside the copy.
const SPARE_BYTES: u64 = 32 << 20;

/// What one kind of server keeps in its directory.
#[derive(Clone)]
pub struct Layout {
    /// The file that names a plain store's owner.
    pub identity: &'static str,
    /// What takes that file's place. It ends with [`MARK`].
    pub marker: Vec<u8>,
    /// Whether an entry of the directory is part of the store.
    pub is_of_store: fn(&str) -> bool,
    /// The other entries that may be there, and stay.
    pub kept: &'static [&'static str],
    /// Gets a store and its copy, before the copy takes its place.
    pub after_copy: fn(&Path, &Path) -> io::Result<()>,
}

/// Whether a directory has the layout of an encrypted one. Such a directory is never blank.
pub fn is_encrypted(directory: &Path) -> bool {
    let has_slots = || slots::FILES.iter().any(|name| directory.join(name).exists());
    (directory.join(STORE).is_dir() && has_slots()) || marker(directory).is_some()
}

/// Whether a directory's store is encrypted with a key of its own, and has taken the place of the plain one.
pub fn is_converted(directory: &Path) -> bool {
    needs_key(directory) && !is_converting(directory)
}

/// Whether a conversion is copying a directory's store, or was interrupted at that.
pub fn is_converting(directory: &Path) -> bool {
    directory.join(UNFINISHED).exists()
}

/// The directory that holds a data directory's store. Its names are scrambled unless it [`is_readable`].
pub fn store_of(directory: &Path) -> PathBuf {
    if !is_encrypted(directory) {
        return directory.into();
    }
    let is_unfinished = !directory.join(STORE).exists() && directory.join(UNFINISHED).exists();
    directory.join(if is_unfinished { UNFINISHED } else { STORE })
}

/// Whether an entry of a plain directory is what an interrupted encryption leaves, and so holds no data of its own.
pub fn is_leftover(name: &str) -> bool {
    [LOCK, UNFINISHED].contains(&name) || name.starts_with(slots::FILES[0])
}

/// Whether the kernel needs no further key to show a directory's store.
pub fn is_readable(directory: &Path) -> bool {
    match fscrypt::policy(&store_of(directory)) {
        Ok(Policy::Key(id)) if is_encrypted(directory) => fscrypt::has_key(directory, id).unwrap_or(false),
        Ok(Policy::Unsupported) => !needs_key(directory),
        Ok(_) | Err(_) => true,
    }
}

/// What protects a directory's store, or would protect a new directory at this path without a key.
pub fn protection(directory: &Path, is_declared: bool) -> Protection {
    let store = store_of(directory);
    let nearest = device::nearest(&store);
    if needs_key(directory) || matches!(fscrypt::policy(&nearest), Ok(Policy::Key(_))) {
        Protection::Fscrypt
    } else if device::is_on_dm_crypt(&nearest) {
        Protection::DmCrypt
    } else if is_declared {
        Protection::Declared
    } else {
        Protection::Plain
    }
}

/// Checks that the source opens a directory, and makes its store readable. Writes nothing. A plain one needs no key.
///
/// # Errors
/// [`Error::Locked`] names the key that it needs.
pub fn unlock(directory: &Path, encryption: Option<&Encryption>) -> Result<(), Error> {
    if !needs_key(directory) {
        return Ok(());
    }
    unlock_with(directory, &encryption.map_or(Ok(Vec::new()), Encryption::read), None).map(drop)
}

/// Checks that a server with these settings could encrypt a directory, which need not exist. Writes nothing. Returns
/// the bytes that it would have to copy, or `None` if the directory is protected as it is.
///
/// # Errors
/// [`Error::Refused`] has the remedy.
pub fn check(directory: &Path, layout: &Layout, encryption: &Encryption) -> Result<Option<u64>, Error> {
    if needs_key(directory) {
        return Ok(None);
    }
    let nearest = device::nearest(directory);
    let can_encrypt = fscrypt::policy(&nearest).map_err(Error::at(directory))? == Policy::Absent;
    if !(can_encrypt && encryption.has_source()) {
        return match protection(directory, encryption.declared) {
            Protection::Plain if encryption.has_source() => Err(Error::refused(directory, unsupported(&nearest))),
            Protection::Plain => Err(Error::refused(
                directory,
                "it would be a plain directory in an encrypted cluster. Give its server a disk key, put it on dm-crypt, or \
                 declare that its storage encrypts",
            )),
            Protection::Fscrypt | Protection::DmCrypt | Protection::Declared | Protection::Unknown => Ok(None),
        };
    }
    if !directory.exists() {
        return Ok(Some(0));
    }
    if encryption.key_file.as_ref().is_some_and(|file| device::nearest(file).starts_with(&nearest)) {
        return Err(Error::refused(directory, "it holds its own key file; keep that elsewhere"));
    }
    let needed = plain_tree(directory, layout)?.bytes;
    let space = rustix::fs::statvfs(directory).map_err(|error| Error::at(directory)(error.into()))?;
    let abandoned = Tree::list(directory, vec![UNFINISHED.into()]).map_or(0, |tree| tree.bytes);
    let free = space.f_bavail * space.f_frsize + abandoned;
    if needed + SPARE_BYTES > free {
        let [needed, free] = [needed + SPARE_BYTES, free].map(readable::bytes);
        let reason = format!(
            "its encrypted copy needs {needed}, and {free} are free. Make room, or replace it with an empty disk"
        );
        return Err(Error::refused(directory, reason));
    }
    Ok(Some(needed))
}

fn unsupported(directory: &Path) -> String {
    let (kind, source) = device::mount_of(directory).map(|mount| (mount.kind, mount.source)).unwrap_or_default();
    let has_kernel_support = Path::new("/sys/fs/ext4/features/encryption").exists();
    let remedy = match kind.as_str() {
        "ext4" if has_kernel_support => {
            format!("Enable that, which works while it is mounted: tune2fs -O encrypt {source}")
        }
        "ext4" => format!("Use Linux 5.4 or later with CONFIG_FS_ENCRYPTION, and run: tune2fs -O encrypt {source}"),
        _ => "Put it on LUKS, or use ext4. If its storage encrypts, declare that with --disk-encrypted".into(),
    };
    format!("its {kind} file system cannot encrypt directories. {remedy}")
}

fn marker(directory: &Path) -> Option<Vec<u8>> {
    MARKERS.iter().find_map(|name| fs::read(directory.join(name)).ok().filter(|text| text.ends_with(MARK.as_bytes())))
}

/// `cp` and `rsync` keep the layout of an encrypted directory, but their copy is plain.
pub(crate) fn needs_key(directory: &Path) -> bool {
    is_encrypted(directory)
        && match fscrypt::policy(&store_of(directory)) {
            Ok(Policy::Absent) => false,
            Ok(Policy::Unsupported) => has_encrypted_flag(&store_of(directory)),
            Ok(Policy::Key(_)) | Err(_) => true,
        }
}

/// Even a kernel without fscrypt shows this flag.
fn has_encrypted_flag(store: &Path) -> bool {
    let status = rustix::fs::statx(CWD, store, AtFlags::empty(), StatxFlags::empty());
    status.is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::ENCRYPTED))
}

/// Gives the kernel a directory's key: the one that a `supplied` key unwraps, or one that the caller has `held`.
pub(crate) fn unlock_with(
    directory: &Path,
    supplied: &Result<Vec<Key>, String>,
    held: Option<&DirectoryKey>,
) -> Result<DirectoryKey, Error> {
    let io = Error::at(directory);
    let policy = fscrypt::policy(&store_of(directory)).map_err(Error::at(&store_of(directory)))?;
    let fits = |key: &DirectoryKey| fscrypt::add_key(directory, &key.0).map(|id| Policy::Key(id) == policy).map_err(io);
    if let Some(held) = held
        && fits(held)?
    {
        return Ok(held.clone());
    }
    let damaged = |what| Error::refused(directory, format!("it is encrypted, and its files {:?} {what}", slots::FILES));
    let slots = Slots::read(directory).map_err(io)?.ok_or_else(|| damaged("are both missing or damaged"))?;
    if policy == Policy::Unsupported {
        let found = "this kernel has no fscrypt; use Linux 5.4 or later with CONFIG_FS_ENCRYPTION".into();
        return Err(Error::Locked { path: directory.into(), needs: slots.fingerprints(), found });
    }
    if let Some(key) = supplied.iter().flatten().find_map(|key| slots.unwrap(key)) {
        return if fits(&key)? { Ok(key) } else { Err(damaged("belong to another directory")) };
    }
    let mut found = match supplied.as_deref() {
        Ok([]) => "no key file or key command is given".into(),
        Ok(keys) => {
            let fingerprints: Vec<Fingerprint> = keys.iter().map(|key| key.fingerprint).collect();
            format!("the supplied key is {}", Fingerprint::any_of(&fingerprints))
        }
        Err(reason) => reason.clone(),
    };
    if is_readable(directory) {
        found += ". Until its file system is unmounted, the kernel can still read it: if the key is lost, copy it now";
    }
    Err(Error::Locked { path: directory.into(), needs: slots.fingerprints(), found })
}

/// Takes a lock of the kind that a journal holds.
fn lock(path: &Path) -> io::Result<File> {
    let file = File::options().create(true).truncate(false).write(true).mode(0o600).open(path)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(io::Error::new(io::ErrorKind::ResourceBusy, "it is in use by another Holdfast process"))
        }
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// The entries of `place` that are part of the store, and the first one that nothing explains.
fn entries(place: &Path, layout: &Layout) -> io::Result<(Vec<PathBuf>, Option<String>)> {
    let (mut of_store, mut unknown) = (Vec::new(), None);
    for entry in fs::read_dir(place)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if is_leftover(&name) || [STORE, "lost+found"].contains(&&*name) || layout.kept.contains(&&*name) {
            continue;
        }
        if (layout.is_of_store)(&name) { of_store.push(name.into()) } else { unknown = unknown.or(Some(name)) }
    }
    Ok((of_store, unknown))
}

fn plain_tree(directory: &Path, layout: &Layout) -> Result<Tree, Error> {
    let store = store_of(directory);
    let (names, unknown) = entries(&store, layout).map_err(Error::at(directory))?;
    // `finish` would take it for the copy, and delete the plain store.
    let stray = store.join(STORE).symlink_metadata().is_ok().then(|| STORE.to_owned());
    match unknown.or(stray) {
        None => Tree::list(&store, names).map_err(Error::at(directory)),
        Some(name) => {
            Err(Error::refused(&store, format!("it holds {name:?}, which is not the server's; move that away")))
        }
    }
}

/// A data directory that no other process can open or convert.
pub(crate) struct LockedDirectory {
    path: PathBuf,
    _lock: File,
}

impl LockedDirectory {
    /// Creates the directory if it is missing.
    pub fn take(path: &Path) -> Result<Self, Error> {
        let take = || {
            if !path.exists() {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
                File::open(path.join(".."))?.sync_all()?;
            }
            lock(&path.join(LOCK))
        };
        Ok(Self { path: path.into(), _lock: take().map_err(Error::at(path))? })
    }

    /// Puts the plain store into a new encrypted one. `finish` must follow. After an error, the plain store is in use
    /// unless the directory [`needs_key`].
    pub fn encrypt(&self, layout: &Layout, key: &Key, stop: &AtomicBool) -> Result<DirectoryKey, Error> {
        assert!(!needs_key(&self.path), "a new key would replace that of the data");
        let inner = DirectoryKey::random();
        let plain = store_of(&self.path);
        let unfinished = self.path.join(UNFINISHED);
        assert!(plain != unfinished, "`finish` has run");
        let busy = plain_tree(&self.path, layout)?;
        let locks: Result<Vec<File>, _> = busy.named(LOCK).map(|path| lock(&path)).collect();
        let _locks = locks.map_err(Error::at(&self.path))?;
        // Only now is it certain that no server changes the store.
        let tree = plain_tree(&self.path, layout)?;
        let copy = || {
            erase(&unfinished, stop)?;
            let mut slots = Slots::default();
            slots.add(key, &inner);
            slots.write(&self.path)?;
            fs::DirBuilder::new().mode(0o700).create(&unfinished)?;
            let id = fscrypt::add_key(&self.path, &inner.0)?;
            fscrypt::set_policy(&unfinished, id).inspect_err(|_| drop(fscrypt::remove_key(&self.path, id)))?;
            tree.copy_to(&unfinished, stop)?;
            (layout.after_copy)(&plain, &unfinished)?;
            self.sync()
        };
        if let Err(error) = copy() {
            let _ = erase(&unfinished, stop);
            return Err(Error::at(&self.path)(error));
        }
        let committed = if plain == self.path {
            holdfast_durable::replace(&self.path.join(layout.identity), &layout.marker)
        } else {
            let exchanged = rustix::fs::renameat_with(CWD, &unfinished, CWD, &plain, RenameFlags::EXCHANGE);
            exchanged.map_err(io::Error::from).and_then(|()| self.sync())
        };
        committed.map(|()| inner).map_err(Error::at(&self.path))
    }

    /// Completes an encryption whose marker is written, and mends a damaged marker.
    pub fn finish(&self, layout: &Layout, stop: &AtomicBool) -> Result<(), Error> {
        let io = Error::at(&self.path);
        let (mut plain, _) = entries(&self.path, layout).map_err(io)?;
        plain.retain(|name| name != Path::new(layout.identity));
        match marker(&self.path) {
            // The store's own identity decides whose it is.
            Some(found) if found != layout.marker => return Ok(()),
            Some(_) => {}
            None if plain.is_empty() => {
                holdfast_durable::replace(&self.path.join(layout.identity), &layout.marker).map_err(io)?;
            }
            None => {
                let reason = format!("it holds both {STORE}/ and plain data, such as {:?}; move one away", plain[0]);
                return Err(Error::refused(&self.path, reason));
            }
        }
        if !self.path.join(STORE).exists() {
            fs::rename(self.path.join(UNFINISHED), self.path.join(STORE)).map_err(io)?;
        }
        // A killed process may not have synced the marker or the rename.
        self.sync().map_err(io)?;
        plain.into_iter().chain([UNFINISHED.into()]).try_for_each(|name| erase(&self.path.join(name), stop)).map_err(io)
    }

    fn sync(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }
}

/// Deletes a file or a tree of a data directory so that nothing of it stays: neither plain blocks, nor its own key.
fn erase(path: &Path, stop: &AtomicBool) -> io::Result<()> {
    let key = own_key(path);
    if key.is_none() {
        overwrite(path, stop)?;
    }
    remove(path)?;
    release_key(path, key);
    Ok(())
}

/// The key of a directory, unless it has inherited that from its parent, whose other files need it.
fn own_key(directory: &Path) -> Option<KeyId> {
    // Opening anything else might block, or follow a link.
    directory.symlink_metadata().ok().filter(fs::Metadata::is_dir)?;
    let Ok(Policy::Key(key)) = fscrypt::policy(directory) else { return None };
    (fscrypt::policy(directory.parent()?).ok()? != Policy::Key(key)).then_some(key)
}

/// Takes the key of a directory, which may have been deleted, from the kernel. The kernel may well lack it.
fn release_key(directory: &Path, key: Option<KeyId>) {
    if let Some((parent, key)) = directory.parent().zip(key) {
        let _ = fscrypt::remove_key(parent, key);
    }
}

/// Takes the keys of a data directory that no server uses from the kernel, where they count against their user's quota.
/// Call it before the directory is deleted. A server that starts on it adds them again.
pub fn release(directory: &Path) {
    for store in [STORE, UNFINISHED].map(|name| directory.join(name)) {
        release_key(&store, own_key(&store));
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}
