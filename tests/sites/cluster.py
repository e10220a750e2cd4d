"""One site: a small cluster of real processes, whose volumes have one replica and whose shards have one server."""

import contextlib
import os
import shutil
import socket
import subprocess
import threading

from finding import PATIENCE_SECONDS, Finding, attempts
from processes import kill

# Below the ports that the kernel gives to outgoing connections, which could take one before its server starts.
_PORTS = iter(range(10000 + os.getpid() % 5000, 20000))


def _free_address(kind):
    for port in _PORTS:
        with socket.socket(type=kind) as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return f"127.0.0.1:{port}"
    raise OSError("no free port is left below 20000; run fewer seeds at a time")


class Cluster:
    def __init__(self, processes, name, nodes):
        self.name = name
        self._processes = processes
        self._directory = processes.directory / name
        self._file = f"--cluster={self._directory}/cluster.toml"
        self._servers = {}
        sizes = ["--metadata=1", f"--storage={nodes}", "--replicas=1", "--groups=8"]
        made = processes.run("init", ["init", self._directory, *sizes])
        assert made, made
        self.start_new_servers()

    def ask(self, *words):
        """Runs a command that changes nothing."""
        return self._processes.run(" ".join(words[:2]), ["admin", self._file, "--json", *words])

    def run(self, *words):
        """Runs a command that the cluster may refuse."""
        self._processes.note(f"{self.name}$ {' '.join(map(str, words))}")
        answer = self.ask(*words)
        self._processes.note(f"    {answer.code}: {' '.join(str(answer).split())[:700]}")
        return answer

    def must(self, *words):
        answer = self.run(*words)
        if not answer:
            raise Finding(f"`{words[0]} {words[1]}` fails", str(answer))
        return answer

    def begin(self, *words):
        """Starts a command, and returns its process and its log."""
        self._processes.note(f"{self.name}$ {' '.join(map(str, words))} &")
        log = self._processes.new_path(words[1]).with_suffix(".log")
        return self._processes.start(["admin", self._file, *words], log), log

    def status(self):
        return self.ask("status").json

    def standby(self):
        return next(iter(self.ask("standby", "list").json), None)

    def configuration(self, server):
        return self._directory / server / "config.toml"

    def start(self, server):
        log = self._processes.directory / f"{self.name}-{server}.log"
        self._servers[server] = self._processes.start(
            [server.split("-")[0], "--config", self.configuration(server)], log
        )

    def start_new_servers(self):
        """Starts the servers whose directories a command has just written."""
        for configuration in sorted(self._directory.glob("*/config.toml")):
            if configuration.parent.name not in self._servers:
                self.start(configuration.parent.name)

    def running(self, role):
        return [name for name, server in self._servers.items() if name.startswith(role) and server.poll() is None]

    def add_pool(self, name):
        self.must("storage", "add", len(self.running("storage")) + 1, _free_address(socket.SOCK_STREAM), "--pool", name)
        self.start_new_servers()

    def add_second_shard(self):
        self.must("metadata", "add", 2, _free_address(socket.SOCK_DGRAM), "--shard", 2)
        self.start_new_servers()

    def destroy(self, server):
        self._processes.note(f"{self.name} loses {server}")
        kill(self._servers[server])
        shutil.rmtree(self._directory / server / "data", ignore_errors=True)

    def start_with_new_disk(self, server):
        (self._directory / server / "data").mkdir()
        (self._directory / server / "data/new-disk").touch()
        self.start(server)

    @contextlib.contextmanager
    def mounted(self, volume, access="rw"):
        point = self._processes.new_path("mount")
        point.mkdir()
        log = point.with_suffix(".log")
        options = f"{access},quarantine={self._directory}/quarantine"
        mount = self._processes.start(["mount", self._file, "-o", options, volume, point], log)
        # Only the end of the mount frees a call that waits in it.
        watchdog = threading.Timer(PATIENCE_SECONDS, kill, [mount])
        watchdog.start()
        try:
            for _ in attempts(pause=0.02):
                if mount.poll() is not None or "\nready" in "\n" + log.read_text():
                    break
            if not point.is_mount():
                raise Finding("a healthy cluster does not mount a volume", log.read_text()[-1000:])
            yield point
            mount.terminate()
            mount.wait()
        except OSError as error:
            raise Finding("a call fails or hangs in a healthy cluster", f"{error}\n{log.read_text()[-1000:]}") from None
        finally:
            watchdog.cancel()
            kill(mount)
            subprocess.run(["umount", "--no-canonicalize", "--lazy", point], capture_output=True, check=False)
