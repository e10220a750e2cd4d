//! `mount.holdfast`: the helper that mount(8) calls for `mount -t holdfast`, `/etc/fstab` and `mount -o remount`.
//!
//! It is this program, called through the link `/sbin/mount.holdfast`. For a remount, mount(8) goes by the kernel's
//! file system type and looks for `/sbin/mount.fuse.holdfast` or `/sbin/mount.fuseblk.holdfast`. If
//! `mount.fuse.holdfast` is missing, mount(8) calls `mount.fuse3` from Debian's fuse3, which runs
//! `holdfast holdfast:VOLUME DIRECTORY -o OPTIONS`. That form is accepted too.
//!
//! A volume's source is `holdfast:VOLUME`, as in the mount table, so that `mount -a` recognizes what is already
//! mounted. A plain `mount` also accepts `VOLUME`.

use crate::{args, mount};
use anyhow::{Context, Result, bail};
use clap::Parser;
use holdfast_fuse_client::Options;
use holdfast_mounts::SOURCE_PREFIX;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Names under which mount(8) calls this program.
const NAMES: [&str; 3] = ["mount.holdfast", "mount.fuse.holdfast", "mount.fuseblk.holdfast"];

/// The command line that mount(8) uses for helpers.
#[derive(Debug, Parser)]
#[command(name = "mount.holdfast", version, about = "Mounts a Holdfast volume; called by mount(8).")]
pub struct Helper {
    /// The volume: `holdfast:NAME` or NAME.
    source: String,
    /// Directory to mount on.
    directory: PathBuf,
    /// Mount options, separated by commas (see `holdfast mount --help`). `cluster=FILE` names the cluster.toml.
    #[arg(short = 'o', value_name = "OPTIONS")]
    options: Vec<String>,
    /// Ignore unknown or invalid options.
    #[arg(short = 's')]
    sloppy: bool,
    /// Check the options, but do not mount.
    #[arg(short = 'f')]
    fake: bool,
    /// Accepted and ignored: /etc/mtab is never written.
    #[arg(short = 'n')]
    no_table: bool,
    /// Print a line when the mount is ready.
    #[arg(short = 'v')]
    verbose: bool,
    /// The file system type that mount(8) was given. Ignored.
    #[arg(short = 't', value_name = "TYPE")]
    kind: Option<String>,
    /// The mount namespace. Not supported: use `nsenter --mount` instead.
    #[arg(short = 'N', value_name = "NAMESPACE")]
    namespace: Option<String>,
}

/// The mount options, split into the helper's and the file system's.
#[derive(Debug, Default, PartialEq, Eq)]
struct SplitOptions {
    remount: bool,
    cluster: Option<PathBuf>,
    /// The file system's options.
    options: Vec<String>,
}

/// Whether this program was called as a helper of mount(8).
pub fn is_called(arguments: &[OsString]) -> bool {
    let name = arguments.first().and_then(|program| Path::new(program).file_name());
    let as_helper = name.and_then(OsStr::to_str).is_some_and(|name| NAMES.contains(&name));
    as_helper || arguments.get(1).is_some_and(|source| source.as_encoded_bytes().starts_with(SOURCE_PREFIX.as_bytes()))
}

/// Mounts or remounts, as mount(8) requests.
pub fn run(arguments: Vec<OsString>) -> Result<ExitCode> {
    let helper = Helper::parse_from(arguments);
    if let Some(namespace) = &helper.namespace {
        bail!("-N {namespace} is not supported; run mount within that namespace (nsenter --mount)");
    }
    let split = split_options(&helper.options, helper.sloppy);
    // Report a bad option before doing anything.
    Options::parse(&split.options)?;
    args::warn_of_mount_options(&split.options);
    let volume = helper.source.strip_prefix(SOURCE_PREFIX).unwrap_or(&helper.source);
    if helper.fake {
        return Ok(ExitCode::SUCCESS);
    }
    if split.remount {
        holdfast_fuse_client::mount::remount(&helper.directory, &split.options)?;
        return Ok(ExitCode::SUCCESS);
    }
    let named = split.cluster.or_else(|| std::env::var_os("HOLDFAST_CLUSTER").map(PathBuf::from));
    let cluster = named.unwrap_or_else(|| holdfast_args::CLUSTER_DEFAULT.into());
    if !cluster.is_file() {
        bail!("no cluster file at {}; give its path with the mount option cluster=FILE", cluster.display());
    }
    let mount = args::Mount {
        cluster,
        volume: volume.to_owned(),
        directory: helper.directory.clone(),
        options: split.options,
        exclusive: false,
        background: true,
        worker: false,
        leave_cgroup: false,
        leave_root: None,
    };
    mount::background(&mount, helper.verbose).with_context(|| format!("cannot mount {volume:?}"))
}

fn split_options(texts: &[String], sloppy: bool) -> SplitOptions {
    let mut split = SplitOptions::default();
    for given in holdfast_mounts::split_options(texts) {
        match given.split_once('=').map_or((given, None), |(name, value)| (name, Some(value))) {
            ("remount", None) => split.remount = true,
            ("cluster", Some(file)) => split.cluster = Some(file.into()),
            // The kernel's own options, which a remount copies from the mount table.
            ("fd" | "rootmode" | "user_id" | "group_id" | "max_read" | "blksize" | "fsname" | "subtype", Some(_)) => {}
            _ if sloppy && Options::parse(&[given.to_owned()]).is_err() => {}
            _ => split.options.push(given.to_owned()),
        }
    }
    split
}

#[cfg(test)]
mod tests {
    use super::*;

    fn called(words: &[&str]) -> bool {
        is_called(&words.iter().map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn helper_is_detected_by_program_name_or_source_argument() {
        assert!(called(&["/sbin/mount.holdfast", "main", "/mnt"]));
        assert!(called(&["mount.fuse.holdfast", "holdfast:main", "/mnt"]));
        assert!(called(&["holdfast", "holdfast:main", "/mnt", "-o", "remount,ro"]));
        assert!(!called(&["holdfast", "mount", "holdfast:main", "/mnt"]));
        assert!(!called(&["holdfast"]) && !called(&[]));
    }

    #[test]
    fn helper_options_are_split_from_file_system_options() {
        let texts = ["rw,remount,ro,user_id=0".to_owned(), "cluster=/c.toml,sotf=3,cache=1M".to_owned()];
        let options = |words: &[&str]| words.iter().map(ToString::to_string).collect::<Vec<_>>();
        let cluster = Some("/c.toml".into());
        let strict = options(&["rw", "ro", "sotf=3", "cache=1M"]);
        assert_eq!(
            split_options(&texts, false),
            SplitOptions { remount: true, cluster: cluster.clone(), options: strict }
        );
        let sloppy = options(&["rw", "ro", "cache=1M"]);
        assert_eq!(split_options(&texts, true), SplitOptions { remount: true, cluster, options: sloppy });
    }

    #[test]
    fn parses_the_mount_helper_command_line() {
        let words = ["mount.holdfast", "holdfast:main", "/mnt", "-sn", "-o", "rw,ro", "-t", "fuse.holdfast", "-v"];
        let helper = Helper::try_parse_from(words).expect("parses");
        assert!(helper.sloppy && helper.no_table && helper.verbose && !helper.fake);
        assert_eq!((helper.source.as_str(), helper.kind.as_deref()), ("holdfast:main", Some("fuse.holdfast")));
        let first = ["mount.holdfast", "-o", "rw", "main", "/mnt"];
        assert_eq!(Helper::try_parse_from(first).expect("parses").options, ["rw"]);
    }
}
