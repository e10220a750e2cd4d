//! The arguments of `holdfast mount`.

use clap::Args;
use holdfast_args::CLUSTER_DEFAULT;
use std::path::PathBuf;

/// `holdfast mount`
#[derive(Debug, Args)]
pub struct Mount {
    /// The cluster's cluster.toml.
    #[arg(long, env = "HOLDFAST_CLUSTER", default_value = CLUSTER_DEFAULT, value_name = "FILE")]
    pub cluster: PathBuf,
    /// Name of the volume, or VOLUME@NAME for a snapshot, which is mounted read-only.
    pub volume: String,
    /// Directory to mount on.
    pub directory: PathBuf,
    /// Mount options, separated by commas.
    #[arg(short = 'o', value_name = "OPTIONS")]
    #[arg(long_help = format!("Mount options, separated by commas:
ro, rw                       Read-only or writable. Default: rw.
hard, soft=DURATION          While the cluster is unreachable, calls wait; soft fails them with EIO after DURATION. Default: hard.
allow_other, noallow_other   Whether other users may access the mount. Default: only if root mounts it.
suid, dev, exec              As in mount(8); each also with the prefix no. Default: nosuid,nodev,exec.
relatime, noatime            Whether reads update the access time. Default: relatime.
subdir=PATH                  Mount this existing directory of the volume. Default: its root.
context=LABEL                The SELinux label of all files; quote it if it has a comma. Ignored without SELinux.
zone=NAME                    Prefer storage nodes with this zone label for reads. Default: $HOLDFAST_ZONE.
cache=SIZE                   Memory for cached file data. Default: 64M.
disk_cache=DIRECTORY         Keep what is read from other hosts there, for all mounts. Default: $HOLDFAST_DISK_CACHE.
disk_cache_size=SIZE         The most space that the disk cache takes. Default: $HOLDFAST_DISK_CACHE_SIZE, else 10G.
write_buffer=SIZE            Memory for unflushed writes; writers wait when it is full. Default: 256M.
writeback_delay=DURATION     How long a write may stay in the buffer. Default: 1s.
sync, async                  Whether each write is durable when its call returns; sync implies dirsync. Default: async.
dirsync                      Each namespace change is durable when its call returns. Default: off.
flush_on_close               Closing a file that is open for writing waits as fsync does; implies dirsync.
noflush_on_close             It does not. Default: flush_on_close only where sync cannot wait for the mount.
strict_fence                 After 10 s of silence, any other host's change fences the mount for good. Default: off.
notify, nonotify             Whether other hosts' changes raise inotify events. Default: notify, unless read-only.
nofuseblk                    Mount as plain fuse.holdfast, which sync and umount may not wait for. Default: off.
exclusive, noexclusive       Whether to refuse other mounts of the volume. Default: noexclusive.
writeback_cache              The kernel buffers writes too; implies exclusive. Default: off.
instance=NAME, generation=N  Fence and take over from mounts of NAME with a lower generation. Default: no instance.
on_lost=eio|block|kill       Once fenced: fail calls, block them, or kill processes with open files. Default: eio.
quarantine=DIRECTORY|off     Where unsent writes are saved. Default: /var/lib/holdfast/quarantine (root), else per user.
telemetry=HOST:PORT|off      Where to serve /healthz, /readyz and /metrics. Default: a free loopback port.
slow_operation=DURATION      Log calls that take at least this long. Default: 1s.
\nAll option names:\n{}", holdfast_fuse_client::options::KNOWN.join("\n")))]
    pub options: Vec<String>,
    /// Be the volume's only mount: fail if it is mounted elsewhere, and refuse other mounts. Same as `-o exclusive`.
    #[arg(long)]
    pub exclusive: bool,
    /// Return once the mount is usable, and keep serving it in the background.
    #[arg(long)]
    pub background: bool,
    /// Run as the worker of the supervisor that started this process.
    #[arg(long, hide = true)]
    pub worker: bool,
    /// For plugins: move to the cgroup of the host's mounts.
    #[arg(long, hide = true, requires = "background")]
    pub leave_cgroup: bool,
    /// For plugins, in a new mount namespace: switch to a private root directory, and run the program in DIR.
    #[arg(long, hide = true, requires = "leave_cgroup", value_name = "DIR")]
    pub leave_root: Option<PathBuf>,
}
