"""A cluster of one metadata server and one storage node, each with an ext4 image of its own."""

import contextlib
import itertools
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from operators.finding import attempts
from operators.images import Image

BINARY = str(Path(sys.argv[1]).resolve())
SERVERS = ("metadata", "storage")
PRIVATE_KEY = b"PRIVATE KEY"


def marks(batch: str) -> set[bytes]:
    return {
        f"MARKED-{what}-{batch}".encode()
        for what in ("NAME", "CONTENT", "TARGET", "ATTRIBUTE")
    }


def holdfast(*words: object, binary: str = BINARY) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [binary, *map(str, words)],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def must(answer: subprocess.CompletedProcess[str]) -> str:
    assert answer.returncode == 0, answer
    return answer.stdout


def refused(answer: subprocess.CompletedProcess[str], *words: str) -> None:
    assert answer.returncode != 0 and all(word in answer.stderr for word in words), (
        words,
        answer,
    )


def until(what: str, condition: Callable[[], object]) -> None:
    assert any(condition() for _ in attempts()), f"waited in vain for {what}"


def declare_new(directory: Path) -> None:
    directory.mkdir()
    (directory / "new-disk").touch()


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


class Cluster:
    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self.disks = {
            name: stack.enter_context(Image(folder / name, "512M").mounted())
            for name in SERVERS
        }
        self.directory = (
            stack.enter_context(Image(folder / "system", "256M").mounted()).point
            / "cluster"
        )
        self.key = folder / "disk.key"
        self.key.write_bytes(os.urandom(32))
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        # The program of the servers.
        self.binary = BINARY
        self._batches: list[str] = []
        stack.callback(self.kill)

    def init(self, *options: object) -> None:
        sizes = ("--metadata=1", "--storage=1", "--replicas=1", "--groups=4")
        must(holdfast("init", self.directory, *sizes, *options, binary=self.binary))
        subprocess.run(
            ["mv", self.directory / "metadata-1/data", self.data("metadata")],
            check=True,
        )
        for name in SERVERS:
            self.config(name).write_text(
                self.config(name).read_text().replace('"data"', f'"{self.data(name)}"')
            )

    def data(self, name: str) -> Path:
        return self.disks[name].point / "data"

    def config(self, name: str) -> Path:
        return self.directory / f"{name}-1/config.toml"

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def launch(self, name: str, *options: str, wrapper: tuple[str, ...] = ()) -> None:
        with open(self.folder / f"{name}.log", "wb") as log:
            server = [self.binary, name, f"--config={self.config(name)}", *options]
            command = ["setpriv", "--pdeathsig=KILL", *wrapper, *server]
            self.running[name] = subprocess.Popen(command, stdout=log, stderr=log)

    def start(self, *options: str) -> None:
        for name in SERVERS:
            if name not in self.running:
                self.launch(name, *options)
        until(
            "a healthy cluster",
            lambda: (
                all("ready role" in self.log(it) for it in SERVERS)
                and self.is_healthy()
            ),
        )

    def kill(self, *names: str) -> None:
        for name in names or list(self.running):
            process = self.running.pop(name)
            process.kill()
            process.wait()

    def reboot(self) -> None:
        self.kill()
        for disk in self.disks.values():
            disk.reboot()

    def crash_at_each_step(
        self,
        name: str,
        stage: Callable[[], object],
        is_done: Callable[[], bool],
        *options: str,
    ) -> int:
        """Kills a starting server before its first sync, then before its second, and so on. It counts anew whenever the
        directory has reached another `stage`, because the next start then skips the earlier steps."""
        # Of the copied files, only the identity counts: a crash at any other leaves the same state.
        parts = (
            "",
            "wrapped-key.new",
            "encrypting",
            "encrypting/identity",
            "encrypting/IDENTITY",
        )
        watched = [f"--trace-path={self.data(name) / part}" for part in parts]
        crashes = 0
        while not is_done():
            reached = stage()
            for step in itertools.count(1):
                # With -D, the server is this process's child.
                inject = f"--inject=fsync:signal=KILL:when={step}"
                tracer = (
                    "strace",
                    "-Dfqq",
                    "-o/dev/null",
                    "--trace=fsync",
                    inject,
                    *watched,
                )
                self.launch(name, *options, wrapper=tracer)
                until(
                    "a crash",
                    lambda: self.running[name].poll() is not None or is_done(),
                )
                assert self.running[name].poll() in (None, -9), self.log(name)
                self.kill(name)
                crashes += 1
                if is_done() or stage() != reached:
                    break
        return crashes

    def admin(self, *words: object) -> subprocess.CompletedProcess[str]:
        return holdfast(
            "admin", "--cluster", self.directory / "cluster.toml", "--yes", *words
        )

    def status(self) -> Any:
        return json.loads(self.admin("status", "--json").stdout)

    def is_healthy(self) -> bool:
        return bool(self.status()["healthy"])

    def codes(self) -> set[str]:
        return {finding["code"] for finding in self.status()["findings"]}

    def expect(self, encryption: str) -> None:
        until(
            encryption,
            lambda: (
                [it["encryption"] for it in self.status()["directories"]]
                == [encryption] * 2
            ),
        )

    def fingerprints(self) -> list[list[str]]:
        return [
            it["keys"]
            for it in json.loads(must(self.admin("disk-key", "status", "--json")))
        ]

    @contextlib.contextmanager
    def mounted(self, *options: str) -> Iterator[Path]:
        mount = self.folder / "mnt"
        mount.mkdir(exist_ok=True)
        must(
            holdfast(
                "mount",
                "main",
                mount,
                "--background",
                "--cluster",
                self.directory / "cluster.toml",
                *options,
            )
        )
        try:
            yield mount
        finally:
            subprocess.run(["umount", mount], check=True)

    def use(self, batch: str | None = None) -> None:
        """Reads all marked files, and writes a further batch."""
        with self.mounted() as mount:
            for each in self._batches + ([batch] if batch else []):
                attribute, content, name, target = sorted(marks(each))
                file, link = mount / name.decode(), mount / f"link-{each}"
                if each == batch:
                    file.write_bytes(content * 20000)
                    os.setxattr(file, "user.mark", attribute)
                    link.symlink_to(target.decode())
                    subprocess.run(["sync", file, mount], check=True)
                    self._batches.append(batch)
                assert (
                    file.read_bytes() == content * 20000
                    and os.getxattr(file, "user.mark") == attribute
                )
                assert os.readlink(link) == target.decode()

    def search(self, markers: set[bytes]) -> set[bytes]:
        # The server saves its signing key a few seconds after its first start.
        until(
            "the signing key's file",
            lambda: list(self.data("metadata").rglob("AUTHORITY")),
        )
        return {
            marker for disk in self.disks.values() for marker in disk.search(markers)
        }

    def listing(self) -> list[tuple[Path, int]]:
        return sorted(
            (path, path.lstat().st_ctime_ns)
            for it in self.disks.values()
            for path in it.point.rglob("*")
        )
