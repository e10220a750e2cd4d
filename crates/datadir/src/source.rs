//! A server's encryption settings, and the reading of its key source.
//!
//! Invariant: an error never contains what a key command has printed. Its standard error is discarded, because no
//! filter can tell which of its words are secret.

use crate::error::Error;
use crate::key::{Key, Supplier};
use holdfast_config::{Nonsense, nonsense};
use holdfast_wire::encryption::Fingerprint;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde::{Deserialize, Serialize};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Enough for a key service that retries.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(10);
const SUPPLIED_BYTES_MAX: u64 = 64 << 10;

/// Encryption at rest. With this table, the server creates no plain data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Encryption {
    /// The file with the key that wraps each directory's own. During a rotation, the former key is in `FILE.old`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
    /// A line of shell that prints that key. During a rotation, the former key follows after an empty line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_command: Option<String>,
    /// The operator's word that the storage encrypts, as a cloud disk or ZFS may. Default false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub declared: bool,
    /// The user and group as which root runs the command. The program sets it.
    #[serde(skip)]
    pub user: Option<(u32, u32)>,
    /// A key file beside the data is no finding. The program sets it.
    #[serde(skip)]
    pub allows_key_beside: bool,
    /// The configuration file that names the source, unless a command line does. The program sets it.
    #[serde(skip)]
    pub config: Option<PathBuf>,
}

impl Encryption {
    /// Completes the settings that were read from the file `config`. Root must not run a command that another user can
    /// edit, so it runs that as the file's owner.
    pub fn resolve(&mut self, config: &Path) {
        let base = config.parent().unwrap_or(Path::new("."));
        self.key_file = self.key_file.as_ref().map(|file| base.join(file));
        self.user = config.metadata().ok().map(|found| (found.uid(), found.gid()));
        self.config = self.has_source().then(|| config.into());
    }

    /// These settings with the source that their configuration file names now. A server whose source is gone for good
    /// cannot restart, so it must learn of the next one while it runs.
    pub(crate) fn reloaded(&self) -> Option<Self> {
        #[derive(Deserialize)]
        struct Server {
            encryption: Encryption,
        }
        let path = self.config.as_deref()?;
        let text = holdfast_config::read_text(path).ok()?;
        let Server { mut encryption } = holdfast_config::parse_unchecked(&text, path).ok()?;
        encryption.resolve(path);
        let is_usable = encryption.has_source() && encryption.validate().is_ok();
        is_usable.then_some(Self { declared: self.declared, allows_key_beside: self.allows_key_beside, ..encryption })
    }

    /// Checks the relations between the settings.
    ///
    /// # Errors
    /// If there are two sources.
    pub fn validate(&self) -> Result<(), Nonsense> {
        if self.key_file.is_some() && self.key_command.is_some() {
            return nonsense("key-command", "give either `key-file` or `key-command`");
        }
        Ok(())
    }

    /// Whether it names a file or a command.
    pub fn has_source(&self) -> bool {
        self.key_file.is_some() || self.key_command.is_some()
    }

    /// The key file, and the one that holds the former key during a rotation.
    pub fn key_files(&self) -> Option<[PathBuf; 2]> {
        let file = self.key_file.clone()?;
        let mut old = file.clone();
        old.as_mut_os_string().push(".old");
        Some([file, old])
    }

    /// Reads the source, and returns the fingerprint of its current key. `None` without a source.
    ///
    /// # Errors
    /// [`Error::Source`]
    pub fn fingerprint(&self) -> Result<Option<Fingerprint>, Error> {
        Ok(self.read().map_err(Error::Source)?.first().map(|key| key.fingerprint))
    }

    /// The keys, the current one first. None without a source. A command runs twice, and each run may take `COMMAND_TIMEOUT`.
    pub(crate) fn read(&self) -> Result<Vec<Key>, String> {
        if let Some([file, old]) = self.key_files() {
            let mut keys = read_file(&file)?;
            // A damaged former key must not lock a directory that the current one opens.
            match old.exists().then(|| read_file(&old)) {
                Some(Ok(former)) => keys.extend(former),
                Some(Err(error)) => tracing::warn!(error, "ignoring the former disk key"),
                None => {}
            }
            return Ok(keys);
        }
        let Some(command) = &self.key_command else { return Ok(Vec::new()) };
        let once = || run(self.shell(command), COMMAND_TIMEOUT).map_err(|reason| format!("the key command {reason}"));
        // A key that is printed only once would exist only in this process.
        let keys = once()?;
        if once()?[0].fingerprint != keys[0].fingerprint {
            return Err("the key command prints something else at each run; it must print only the stored key".into());
        }
        Ok(keys)
    }

    fn shell(&self, line: &str) -> Command {
        let mut command = match self.user.filter(|(user, _)| *user != 0 && geteuid().is_root()) {
            Some((user, group)) => {
                // The user's further groups may give access to a TPM.
                let mut command = Command::new("setpriv");
                command.args([&format!("--reuid={user}"), &format!("--regid={group}"), "--init-groups"]);
                // The server will not have the caller's variables.
                command.args(["--reset-env", "/bin/sh"]);
                command
            }
            None => Command::new("/bin/sh"),
        };
        command.args(["-c", line]).current_dir("/");
        command
    }
}

fn read_file(path: &Path) -> Result<Vec<Key>, String> {
    let read = || {
        if let Some(volume) = holdfast_mounts::volume_beneath(path) {
            return Err(format!(
                "it is on the Holdfast volume {volume:?}, which may need it to start; keep it elsewhere"
            ));
        }
        let found = path.metadata().map_err(|error| error.to_string())?;
        if !found.is_file() || found.len() > SUPPLIED_BYTES_MAX {
            return Err("it is not a regular file of up to 64 KiB, which a server could read again".into());
        }
        let keys = Key::parse_all(&std::fs::read(path).map_err(|error| error.to_string())?, Supplier::File)?;
        sync(path);
        Ok(keys)
    };
    read().map_err(|reason| format!("the key file {} is unusable: {reason}", path.display()))
}

/// Makes a key file durable before data depends on it, because it may be seconds old. A read-only file system refuses that.
fn sync(file: &Path) {
    let Ok(real) = file.canonicalize() else { return };
    for path in [Some(&*real), real.parent()].into_iter().flatten() {
        let _ = std::fs::File::open(path).and_then(|opened| opened.sync_all());
    }
}

/// Returns the keys that a command prints. An error completes the sentence "the command ...".
fn run(mut command: Command, timeout: Duration) -> Result<Vec<Key>, String> {
    let failed = |error: io::Error| format!("cannot be run: {error}");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
    let mut child = command.spawn().map_err(failed)?;
    let output = collect(child.stdout.take().expect("piped"));
    let deadline = Instant::now() + timeout;
    let mut status = None;
    let printed = output.recv_timeout(timeout);
    while status.is_none() && Instant::now() < deadline {
        status = child.try_wait().map_err(failed)?;
        std::thread::sleep(POLL);
    }
    if status.is_none() {
        let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
        let _ = child.wait();
    }
    match (status, printed) {
        (_, Ok(printed)) if printed.len() as u64 > SUPPLIED_BYTES_MAX => Err("has printed more than 64 KiB".into()),
        // The first command of a pipeline may have failed.
        (Some(status), Ok(printed)) if status.success() => {
            Key::parse_all(&printed, Supplier::Command).map_err(|reason| format!("has printed no key ({reason})"))
        }
        (Some(status), Ok(_)) => Err(format!("has failed ({status}); run it as the server's user to see why")),
        (None, _) | (_, Err(_)) => Err(format!("has not ended within {} s", timeout.as_secs())),
    }
}

/// Reads a pipe on a thread, so that a command which keeps it open cannot hold the caller.
fn collect(pipe: impl Read + Send + 'static) -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel();
    let _ = std::thread::Builder::new().name("key-command".into()).spawn(move || {
        let mut bytes = Vec::new();
        if pipe.take(SUPPLIED_BYTES_MAX + 1).read_to_end(&mut bytes).is_ok() {
            let _ = sender.send(bytes);
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_of(line: &str) -> String {
        Encryption { key_command: Some(line.into()), ..Encryption::default() }.fingerprint().unwrap_err().to_string()
    }

    #[test]
    fn a_failed_command_is_reported_with_its_status_and_nothing_that_it_has_printed() {
        let key = format!("/{}=", "5f".repeat(21));
        let error = error_of(&format!("set -x; key={key}; echo hunter2 >&2; exit 3"));
        assert!(error.contains("exit status: 3") && !error.contains("5f") && !error.contains("hunter2"), "{error}");
        assert!(!error_of("echo hunter2 >&2 | cat").contains("hunter2"));
        let denied = error_of(r#"echo '{"errors":["permission denied"]}'"#);
        assert!(denied.contains("neither hex nor base64") && !denied.contains("permission"), "{denied}");
        let coloured = error_of(r"printf '\033[31mZugriff verweigert: der Token ist ungültig\033[0m\n'");
        assert!(coloured.contains("neither hex nor base64"), "{coloured}");
        assert!(error_of("yes").contains("more than 64 KiB"));
    }

    #[test]
    fn a_command_that_hangs_is_ended() {
        let hangs = Encryption::default().shell("echo no route >&2; sleep 1000 | cat");
        assert_eq!(run(hangs, Duration::from_secs(2)).err().unwrap(), "has not ended within 2 s");
    }

    #[test]
    fn a_source_that_differs_at_each_reading_is_refused() {
        let random = Encryption { key_file: Some("/dev/urandom".into()), ..Encryption::default() };
        assert!(random.fingerprint().unwrap_err().to_string().contains("not a regular file"));
        assert!(error_of("head -c 32 /dev/urandom | base64").contains("something else at each run"));
    }
}
