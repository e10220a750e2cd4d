"""One site: a small cluster of real processes, whose volumes have one replica and whose shards have one server."""

import contextlib
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import threading
import tomllib

from operators.advice import placeholders
from operators.answer import describe
from operators.finding import PATIENCE_SECONDS, Finding, attempts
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
        # The servers that the operator takes for dead.
        self.written_off = set()
        # The intact disks of replaced nodes, which the operator can offer to a command.
        self.loose_disks = []
        sizes = ["--metadata=1", f"--storage={nodes}", "--replicas=1", "--groups=8", "--out-after=3s"]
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

    def wait_for(self, condition, signature):
        for _ in attempts():
            status = self.status()
            if condition(status):
                return
        raise Finding(signature, describe(status))

    def wait_until_healthy(self):
        def is_complete(status):
            nodes = [node for node in status["storage"] if node["state"] == "up" and node["disks"]]
            return len(nodes) == len(self.running("storage")) and all(shard["leader"] for shard in status["shards"])

        self.wait_for(lambda status: status["healthy"] and is_complete(status), "the cluster stays unhealthy")

    def has_server(self, role, number):
        return f"{role}-{number}" in self._servers.keys() - self.written_off

    def _fill_in(self, advice):
        disks = " ".join(f"--disk={disk}" for disk in self.loose_disks)
        return advice.line.replace("--disk DIR", disks) if disks else advice.line

    def can_paste(self, advice):
        return advice.words[1] != "host" and not placeholders(self._fill_in(advice))

    def paste(self, advice):
        answer = self.run(*shlex.split(self._fill_in(advice).removeprefix("holdfast").removeprefix(" admin")))
        self.start_new_servers()
        return answer

    def standby(self):
        return next(iter(self.ask("standby", "list").json), None)

    def configuration(self, server):
        return self._directory / server / "config.toml"

    def _first_disk(self, node):
        return tomllib.loads(self.configuration(node).read_text())["disks"][0]

    def disk(self, node):
        return self._directory / node / self._first_disk(node)["path"]

    def data(self, server):
        return self.disk(server) if server.startswith("storage") else self._directory / server / "data"

    @contextlib.contextmanager
    def frozen(self, servers):
        """Stops these servers meanwhile, so that a copy of their data is of one instant."""
        processes = [self._servers[server] for server in servers]
        for process in processes:
            process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)
        yield
        for process in processes:
            process.send_signal(signal.SIGCONT)

    def _set(self, node, key, value):
        file = self.configuration(node)
        file.write_text(re.sub(rf"(?m)^{key} = .*", f'{key} = "{value}"', file.read_text(), count=1))

    def move_disk(self, node):
        self._set(node, "path", self.disk(node).rename(self._processes.new_path("disk")))

    def copy_disk(self, node, target):
        """Restarts a node with its directory at another place, which may be on another file system."""
        self.stop(node)
        # Holes would take the place of the space that the node has preallocated.
        subprocess.run(["cp", "-a", "--sparse=never", self.disk(node), target], check=True)
        shutil.rmtree(self.disk(node))
        self._set(node, "path", target)
        self.start(node)
        self.wait_for(lambda status: status["groups"]["waiting"] == 0, "a node does not serve its copied directory")

    def renumber(self, node):
        self._set(node, "address", _free_address(socket.SOCK_STREAM))

    def start(self, server):
        log = self._processes.directory / f"{self.name}-{server}.log"
        self.written_off.discard(server)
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

    def nodes_of_default_pool(self):
        return [node for node in self.running("storage") if self._first_disk(node).get("pool", "default") == "default"]

    def add_pool(self, name):
        self.must("storage", "add", len(self.running("storage")) + 1, _free_address(socket.SOCK_STREAM), "--pool", name)
        self.start_new_servers()

    def add_second_shard(self):
        self.must("metadata", "add", 2, _free_address(socket.SOCK_DGRAM), "--shard", 2)
        self.start_new_servers()

    def stop(self, server):
        self._processes.note(f"{self.name} loses power on {server}")
        kill(self._servers[server])

    def restart_all(self):
        for server in self.running(""):
            self.stop(server)
            self.start(server)

    def destroy(self, server):
        self._processes.note(f"{self.name} loses the data of {server}")
        kill(self._servers[server])
        self.written_off.add(server)
        shutil.rmtree(self.data(server))

    def start_with_new_disk(self, node):
        self.disk(node).mkdir()
        (self.disk(node) / "new-disk").touch()
        self.start(node)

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
