"""The product under test: a cluster of one metadata server and one storage node, its volumes, and their mounts."""

import contextlib
import os
import re
import signal
import subprocess
import time
import urllib.request
from pathlib import Path

import caches
import linux
import rules
from agent import HANG_SECONDS
from network import SERVERS, Network
from results import Finding

# How long the mount may walk a path of its own after the last program has left. The slack is that of
# `tests/src/bound.rs`.
_WALK_SECONDS = 1 if "HOLDFAST_TEST_LONG" in os.environ else 10


def eventually(condition, seconds=HANG_SECONDS):
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.01)
    return True


def _spawn(command, log, network=None, is_contained=False, boot_id=None):
    """`network` is the descriptor of a namespace. A contained process sees no other in /proc. `boot_id` is a file."""

    def prepare():
        linux.die_with_parent()
        if network is not None:
            linux.enter_namespace(network)
        if is_contained:
            linux.mount_own_proc()
        if boot_id:
            linux.take_boot_id(boot_id)

    # The tester has one thread, so code may run between fork and exec.
    with open(log, "ab") as output, linux.new_namespace("pid") if is_contained else contextlib.nullcontext():
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=0,
            preexec_fn=prepare,  # noqa: PLW1509
        )


def _is_running(pid):
    """Whether any thread is left. A process whose first thread has ended looks like a zombie."""
    try:
        states = [(task / "stat").read_bytes().rsplit(b") ", 1)[1][:1] for task in Path(f"/proc/{pid}/task").iterdir()]
    except (FileNotFoundError, ProcessLookupError):
        return os.path.exists(f"/proc/{pid}")
    return any(state not in b"ZX" for state in states)


class Cluster:
    def __init__(self, binary, directory):
        self.binary, self.directory = binary, directory
        self.file = directory / "cluster" / "cluster.toml"
        self._volumes = 0
        self.network = Network()
        layout = ["--metadata=1", "--storage=1", "--replicas=1", "--groups=8", f"--address={SERVERS}"]
        subprocess.run([binary, "init", self.file.parent, *layout], check=True, capture_output=True)
        self._servers = {role: self._start(role) for role in ("metadata", "storage")}
        if not eventually(lambda: self.admin("status").returncode == 0):
            raise RuntimeError(f"the cluster did not start: {self.admin('status')}")

    def _start(self, role):
        command = [self.binary, role, "--config", self.file.parent / f"{role}-1/config.toml"]
        return _spawn(command, self.directory / f"{role}.log")

    def restart(self, role):
        self._servers[role].kill()
        self._servers[role].wait()
        self._servers[role] = self._start(role)

    def admin(self, *arguments):
        command = [self.binary, "admin", "--cluster", self.file, *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False, timeout=HANG_SECONDS)

    def count_recalls(self):
        """The read leases, write leases and delegations that the metadata server has recalled."""
        config = (self.file.parent / "metadata-1/config.toml").read_text()
        address = re.search(r'^telemetry-address = "(.*)"', config, re.MULTILINE)[1]
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}/metrics") as page:
            metrics = page.read().decode()
        names = ("recalls", "delegations_recalled")
        return [int(re.search(rf"^holdfast_metadata_{name}_total (\d+)", metrics, re.MULTILINE)[1]) for name in names]

    def new_volume(self, has_links):
        """With `has_links`, each host is behind a link that can be cut."""
        for role, server in self._servers.items():
            if server.poll() is not None:
                log = (self.directory / f"{role}.log").read_text(errors="replace")
                raise RuntimeError(f"the {role} server ended with {server.returncode}:\n{log[-4000:]}")
        self._volumes += 1
        return Volume(self, f"volume-{self._volumes}", has_links)

    @contextlib.contextmanager
    def stalled(self, role):
        self._servers[role].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._servers[role].send_signal(signal.SIGCONT)

    def close(self):
        for server in self._servers.values():
            server.kill()
            server.wait()


class Volume:
    def __init__(self, cluster, name, has_links):
        self.cluster, self.name, self.has_links = cluster, name, has_links
        self.mounts = {}
        # The default wait would make each refusal of a call take 5 s.
        cluster.admin("volume", "create", name, "--open-wait=1").check_returncode()
        for log in cluster.directory.glob("mount-*.log"):
            log.unlink()

    def root_of(self, host):
        return self.cluster.directory / f"mount-{host}"

    def limit(self, **limits):
        options = [f"--{name.replace('_', '-')}={value}" for name, value in limits.items()]
        done = self.cluster.admin("volume", "limit", self.name, *options)
        if done.returncode != 0:
            raise Finding("volume limit: fails", done.stderr)

    def mount(self, host, options, contained=None, cached=False):
        self.mounts[host] = Mount(self, host, options, contained, cached)
        self.mounts[host].wait_until_ready()

    def unmount(self, host):
        self.mounts[host].unmount()
        del self.mounts[host]

    def remove(self, host):
        self.mounts.pop(host).remove()

    def remove_mounts(self):
        for host in list(self.mounts):
            self.remove(host)

    def delete(self):
        self.cluster.admin("fence", "--volume", self.name)
        self.cluster.admin("volume", "delete", self.name, "--now")


class Mount:
    """One host: a supervisor and its worker. `contained` says who has a PID namespace: the `callers` or the `mount`."""

    def __init__(self, volume, host, options, contained, cached):
        self._host, self.contained = host, contained
        self._cluster = volume.cluster
        self._point = volume.root_of(host)
        self._log = self._point.with_suffix(".log")
        self._log_start = self._log.stat().st_size if self._log.exists() else 0
        self._instance = f"{volume.name}-{host}"
        self.options = options.split(",") if options else []
        self._point.mkdir(exist_ok=True)
        own = [f"quarantine={self._cluster.directory}/quarantine", f"instance={self._instance}", "generation=1"]
        boot_id = None
        if cached:
            # Reads from a node on the same host would bypass the disk cache, and those from memory would not reach it.
            boot_id = self._cluster.directory / f"boot-{host}"
            boot_id.write_text(f"host-{host}\n")
            own += [f"disk_cache={caches.directory_of(self._cluster, host)}", "disk_cache_size=16M", "cache=16K"]
        command = [self._cluster.binary, "mount", "--cluster", self._cluster.file, "-o", ",".join(own + self.options)]
        network = self._cluster.network.namespace_of(host) if volume.has_links else None
        command += [volume.name, self._point]
        self._supervisor = _spawn(command, self._log, network, contained == "mount", boot_id)

    def _output(self):
        return self._log.read_bytes()[self._log_start :].decode(errors="replace")

    def count_resumes(self):
        return self._output().count("resumed under a new session")

    def why_it_is_out(self):
        return self._output().partition("cannot resume: ")[2].partition("\n")[0]

    def wait_until_ready(self):
        def is_ready():
            return any(line.startswith("ready") for line in self._output().splitlines())

        eventually(lambda: is_ready() or self._supervisor.poll() is not None)
        if not is_ready():
            raise Finding("mount: fails", self._output()[-1000:])

    def has_ended(self):
        return self._supervisor.poll() is not None

    def _children(self):
        children = []
        for task in Path(f"/proc/{self._supervisor.pid}/task").glob("*"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                children += map(int, (task / "children").read_text().split())
        return children

    def _signal(self, number):
        if self._supervisor.returncode is not None:
            return []
        pids = [self._supervisor.pid, *self._children()]
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        return pids

    def freeze(self):
        self._signal(signal.SIGSTOP)

    def thaw(self):
        self._signal(signal.SIGCONT)

    def cut(self):
        self._cluster.network.cut(self._host)

    def connect(self):
        self._cluster.network.connect(self._host)

    def kill(self):
        """Kills both processes so that neither reacts to the other's end. Returns their ids."""
        self.freeze()
        return self._signal(signal.SIGKILL)

    def kill_and_wait(self, seconds):
        pids = self.kill()
        if not eventually(lambda: not any(map(_is_running, pids)), seconds):
            raise Finding("kill: the mount's processes do not end", f"they are still there after {seconds} s")

    def replace_worker(self, how):
        eventually(self._children)
        if how == "upgrade":
            self._supervisor.send_signal(signal.SIGUSR2)
            return
        for pid in self._children():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def fence(self):
        self._cluster.admin("fence", "--instance", self._instance)

    def _must(self, name, command):
        try:
            done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=HANG_SECONDS)
        except subprocess.TimeoutExpired:
            raise Finding(f"{name}: hangs", self._output()[-1000:]) from None
        if done.returncode != 0:
            raise Finding(f"{name}: fails", done.stdout + done.stderr)

    def sync(self):
        self._must("holdfast sync", [self._cluster.binary, "sync", self._point])

    def unmount(self):
        deadline = time.monotonic() + _WALK_SECONDS
        while True:
            try:
                self._must("umount", ["umount", self._point])
                break
            except Finding as finding:
                if not rules.the_mounts_own_walk_keeps_it_busy(str(finding)) or time.monotonic() > deadline:
                    raise
            time.sleep(0.02)
        if not eventually(self.has_ended):
            raise Finding("umount: the mount does not end", self._output()[-1000:])
        if self._supervisor.returncode != 0:
            raise Finding("umount: the mount reports a failure", self._output()[-1000:])

    def remove(self):
        """Ends the mount in whatever state it is."""
        self.kill()
        with contextlib.suppress(OSError):
            linux.detach(self._point, abort=True)
        self._supervisor.wait(HANG_SECONDS)
