"""Encryption at rest, on a cluster of one metadata server and one storage node, each with an ext4 image of its own.

Run it as root, with the program to test and optionally the names of some scenes. Nothing here is redundant, so each
scene would lose its files if a step lost a directory. One scene runs only if it is named, and needs the program of the
previous release in HOLDFAST_TEST_PREVIOUS.
"""

import base64
import contextlib
import fcntl
import http.server
import json
import os
import re
import shutil
import struct
import subprocess
import sys
import tempfile
import threading
import tomllib
from collections.abc import Iterator
from pathlib import Path

sys.path[:0] = [str(Path(__file__).parents[1])]

from encryption import leaks
from encryption.cluster import (
    BINARY,
    PRIVATE_KEY,
    SERVERS,
    Cluster,
    declare_new,
    free_address,
    holdfast,
    marks,
    must,
    refused,
    until,
)
from operators.images import Image

GUIDE = Path(__file__).parents[2] / "docs/operations/encryption.md"
EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2


@contextlib.contextmanager
def vault(cluster: Cluster) -> Iterator[str]:
    """A stand-in for Vault's key-value store. Yields the guide's command, pointed at it."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if self.headers["X-Vault-Token"] == "right" else 403)
            self.end_headers()
            key = base64.b64encode(cluster.key.read_bytes()).decode()
            self.wfile.write(json.dumps({"data": {"data": {"key": key}}}).encode())

        def log_message(self, format: str, *args: object) -> None:
            pass

    found = re.search(r"--disk-key-command '(curl[^']*)'", GUIDE.read_text())
    assert found, "the guide has no example"
    (cluster.folder / "header").write_text("X-Vault-Token: right\n")
    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        command = found[1].replace(
            "https://vault.example:8200", f"http://127.0.0.1:{server.server_port}"
        )
        yield command.replace(
            "/etc/holdfast-vault.header", str(cluster.folder / "header")
        )
        server.shutdown()


def nothing_is_readable_and_a_wrong_key_harms_nothing(cluster: Cluster) -> None:
    with vault(cluster) as command:
        cluster.init("--disk-key-command", command)
        cluster.start()
        cluster.expect("fscrypt")
        cluster.use("a")
        [[fingerprint], _] = cluster.fingerprints()
        right = cluster.key.read_bytes()
        secrets = {right, base64.b64encode(right), right.hex().encode()}
        assert cluster.search(marks("a") | secrets | {PRIVATE_KEY}) == set()
        assert not any(
            secret in cluster.log(name).encode()
            for secret in secrets
            for name in SERVERS
        )
        must(cluster.admin("metadata", "backup", cluster.folder / "backup"))

        (cluster.folder / "header").write_text("X-Vault-Token: expired\n")
        said = cluster.admin("disk-key", "status").stderr
        assert "the key command has" in said and "curl" not in said, said
        until("the finding", lambda: "disk_key_lost" in cluster.codes())
        (cluster.folder / "header").write_text("X-Vault-Token: right\n")

        cluster.reboot()
        cluster.key.write_bytes(os.urandom(32))
        before = cluster.listing()
        for name in SERVERS:
            cluster.launch(name)
        until(
            "both complaints",
            lambda: all(fingerprint in cluster.log(name) for name in SERVERS),
        )
        advice = json.dumps(cluster.status()["findings"])
        assert fingerprint in advice and not re.search(
            "metadata (replace|restore)", advice
        ), advice
        restore = (
            "metadata",
            "restore",
            cluster.folder / "backup",
            "--config",
            cluster.config("metadata"),
        )
        refused(cluster.admin(*restore), fingerprint)
        assert cluster.listing() == before
        cluster.key.write_bytes(right)
        cluster.start()

        cluster.kill("metadata")
        subprocess.run(["rm", "-r", cluster.data("metadata")], check=True)
        must(cluster.admin(*restore))
        cluster.start()
        cluster.use("b")
        assert cluster.search(marks("a") | marks("b") | {PRIVATE_KEY}) == set()


def a_plain_cluster_converts_and_rotates_through_crashes(cluster: Cluster) -> None:
    cluster.init()
    cluster.start()
    cluster.expect("plain")
    cluster.use("a")
    wanted = marks("a") | {PRIVATE_KEY}
    missed = wanted - cluster.search(wanted)
    assert not missed, f"the search must find plain data: {missed}"
    option = f"--disk-key-file={cluster.key}"

    cluster.kill("storage")
    ballast = cluster.disks["storage"].point / "other data"
    space = os.statvfs(ballast.parent)
    subprocess.run(
        [
            "fallocate",
            f"--length={space.f_bavail * space.f_frsize - (30 << 20)}",
            ballast,
        ],
        check=True,
    )
    cluster.launch("storage", option)
    until("the finding", lambda: "are free" in json.dumps(cluster.status()["findings"]))
    assert (
        "directory_plain" in cluster.codes()
        and not (cluster.data("storage") / "wrapped-key").exists()
    )
    ballast.unlink()

    cluster.kill()
    for name, identity in zip(SERVERS, ("IDENTITY", "identity"), strict=True):
        data = cluster.data(name)
        crashes = cluster.crash_at_each_step(
            name,
            lambda: ((data / identity).read_bytes(), (data / "encrypted").exists()),  # noqa: B023
            lambda: set(os.listdir(data)) == {identity, ".lock", "wrapped-key", "wrapped-key.copy", "encrypted"},  # noqa: B023
            option,
        )
        assert crashes >= 8, crashes
    cluster.reboot()
    cluster.start(option)
    cluster.expect("fscrypt")
    cluster.use("b")
    assert cluster.search(marks("b")) == set()

    [[first], _] = cluster.fingerprints()
    cluster.kill("storage")
    until(
        "a hint at the key",
        lambda: (
            f"waits for the disk key {first}"
            in json.dumps(cluster.status()["findings"])
        ),
    )
    former = cluster.key.rename(f"{cluster.key}.old")
    cluster.key.write_text(os.urandom(32).hex() + "\r\n")
    refused(cluster.admin("disk-key", "rotate"), "disk 1 of storage node 1")
    refused(
        cluster.admin("disk-key", "retire", first),
        "still needed by disk 1 of storage node 1",
    )
    copies = [
        cluster.data("storage") / name for name in ("wrapped-key", "wrapped-key.copy")
    ]
    unrotated = copies[1].read_text()
    cluster.crash_at_each_step(
        "storage",
        copies[0].read_text,
        lambda: copies[1].read_text() != unrotated,
        option,
    )
    cluster.start(option)
    mistyped = first[:-1] + ("1" if first.endswith("0") else "0")
    refused(
        cluster.admin("disk-key", "retire", mistyped), f"the former keys are {first}"
    )
    must(cluster.admin("disk-key", "retire", first))
    must(cluster.admin("disk-key", "retire", first))
    former.unlink()
    assert all(len(keys) == 1 and first not in keys for keys in cluster.fingerprints())

    # The only copy of the key is lost while the servers run, and one copy of a wrapped key rots.
    cluster.key.write_bytes(os.urandom(32))
    assert all(len(keys) == 1 for keys in cluster.fingerprints()), (
        "a wrong key must not become a right one by itself"
    )
    until("the finding", lambda: "disk_key_lost" in cluster.codes())
    must(cluster.admin("disk-key", "rotate"))
    cluster.reboot()
    copies[0].write_text("rotten")
    cluster.start(option)
    cluster.use()
    assert copies[0].read_text() == copies[1].read_text()


def a_source_that_is_gone_is_replaced_without_a_restart(cluster: Cluster) -> None:
    command = f"cat {cluster.key}"
    cluster.init("--disk-key-command", command)
    cluster.start()
    cluster.use("a")
    cluster.key.unlink()
    refused(cluster.admin("disk-key", "rotate"), "has not reached")
    successor = cluster.folder / "next.key"
    successor.write_bytes(os.urandom(32))
    for name in SERVERS:
        text = cluster.config(name).read_text()
        cluster.config(name).write_text(
            text.replace(f'key-command = "{command}"', f'key-file = "{successor}"')
        )
    must(cluster.admin("disk-key", "rotate"))
    cluster.reboot()
    cluster.start()
    cluster.use()


def a_new_key_file_survives_a_power_cut(cluster: Cluster) -> None:
    with Image(cluster.folder / "keys", "64M").mounted() as disk:
        key = disk.point / "disk.key"
        key.write_bytes(cluster.key.read_bytes())
        cluster.init("--disk-key-file", key)
        descriptor = os.open(disk.point, os.O_RDONLY)
        fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        os.close(descriptor)
        disk.reboot()
        assert key.read_bytes() == cluster.key.read_bytes()


def what_cannot_work_is_refused_before_anything_is_written(cluster: Cluster) -> None:
    with Image(cluster.folder / "old", "64M", can_encrypt=False).mounted() as old:
        for command in (
            ("init", old.point / "new"),
            ("up", "--data", old.point / "new"),
        ):
            refused(
                holdfast(*command, "--disk-key-file", cluster.key),
                "tune2fs -O encrypt /dev/loop",
            )
        assert os.listdir(old.point) == ["lost+found"]
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other:
        refused(
            holdfast("init", Path(other) / "new", "--disk-key-file", cluster.key),
            "tmpfs file system",
            "LUKS",
        )
        assert not os.listdir(other)
    refused(
        holdfast("init", cluster.directory, "--disk-key-command", "echo 00ff"),
        "/dev/urandom",
    )
    refused(
        holdfast(
            "init", cluster.directory, "--disk-key-command", "echo sealed >&2; false"
        ),
        "exit status: 1",
    )
    assert not cluster.directory.exists()

    cluster.init("--disk-encrypted")
    declared = cluster.config("storage").read_text()
    cluster.config("storage").write_text(declared.replace("declared = true", ""))
    refused(
        holdfast("storage", "--config", cluster.config("storage")),
        "plain directory in an encrypted cluster",
    )
    assert not cluster.data("storage").exists()
    cluster.config("storage").write_text(declared)
    cluster.start()
    cluster.expect("declared")

    cluster.kill("storage")
    beside = cluster.disks["storage"].point / "disk.key"
    beside.write_bytes(cluster.key.read_bytes())
    cluster.launch("storage", f"--disk-key-file={beside}")
    until("the finding", lambda: "disk_key_exposed" in cluster.codes())

    # The runbook's rescue: the key is lost and the node has stopped, but the kernel can still read the directory.
    cluster.start()
    cluster.use("a")
    cluster.kill("storage")
    beside.write_bytes(os.urandom(32))
    cluster.launch("storage", f"--disk-key-file={beside}")
    until("the advice", lambda: "copy it now" in cluster.log("storage"))
    cluster.kill("storage")
    rescue = 'cp -a --sparse=always "$0" "$0.copy" && rm -r "$0" && mv "$0.copy" "$0"'
    subprocess.run(["sh", "-c", rescue, cluster.data("storage")], check=True)
    cluster.start(f"--disk-key-file={beside}")
    assert "is encrypted now" in cluster.log("storage")
    cluster.use()


def a_half_converted_cluster_gets_no_plain_server(cluster: Cluster) -> None:
    cluster.init()
    cluster.start()
    option = f"--disk-key-file={cluster.key}"
    cluster.kill("metadata")
    cluster.start(option)
    until("the finding", lambda: "directory_plain" in cluster.codes())
    [[first], _] = cluster.fingerprints()
    cluster.kill("storage")
    refused(cluster.admin("disk-key", "retire", first), "may have been converted")
    cluster.start()

    def join(
        name: str, address: str, *options: str
    ) -> subprocess.CompletedProcess[str]:
        token = cluster.admin("token", "create", name, "2", address)
        assert "--disk-key-command" in token.stderr, token
        return holdfast(
            "join",
            cluster.disks[name].point / "joined",
            "--token",
            must(token).strip(),
            *options,
        )

    command = f"cat {cluster.key}"
    for name in SERVERS:
        joined, address = cluster.disks[name].point / "joined", free_address()
        refused(join(name, address), "plain directory", "--disk-key-command")
        assert not os.listdir(joined)
        must(join(name, address, f"--disk-key-command={command}"))
        assert tomllib.loads((joined / "config.toml").read_text())["encryption"] == {
            "key-command": command
        }

    must(cluster.admin("storage", "add", "3", free_address()))
    assert (
        tomllib.loads((cluster.directory / "storage-3/config.toml").read_text())[
            "encryption"
        ]
        == {}
    )
    refused(
        cluster.admin("disk-key", "retire", first),
        "no record lists the keys of metadata server 2",
    )


def no_mistake_locks_a_directory(cluster: Cluster) -> None:
    cluster.init()
    cluster.start()
    cluster.use("a")
    with cluster.mounted() as mount:
        (mount / "disk.key").write_bytes(cluster.key.read_bytes())
        refused(
            holdfast(
                "init", cluster.folder / "new", "--disk-key-file", mount / "disk.key"
            ),
            "Holdfast volume",
        )

    # Plain data stays in use if the source fails in the server, or lies in the directory.
    cluster.kill()
    inside = cluster.data("storage") / ".disk.key"
    inside.write_bytes(cluster.key.read_bytes())
    cluster.launch("metadata", "--disk-key-command=echo sealed >&2; false")
    cluster.launch("storage", f"--disk-key-file={inside}")
    reasons = ("exit status: 1", "its own key file")
    until(
        "both reasons",
        lambda: all(
            reason in json.dumps(cluster.status()["findings"]) for reason in reasons
        ),
    )
    cluster.use()
    cluster.kill()
    inside.unlink()
    option = f"--disk-key-file={cluster.key}"

    # So it does beside a directory with the name of an encrypted store, as a rescue by hand may leave.
    strays = [cluster.data(name) / "encrypted" for name in SERVERS]
    for name, stray in zip(SERVERS, strays, strict=True):
        stray.mkdir()
        cluster.launch(name, option)
    until(
        "both complaints",
        lambda: all(
            "which is not the server's" in cluster.log(name) for name in SERVERS
        ),
    )
    cluster.use()
    cluster.kill()
    for stray in strays:
        stray.rmdir()
    cluster.start(option)
    cluster.expect("fscrypt")
    ballast = cluster.data("storage") / "encrypted/ballast"
    until(
        "the ballast",
        lambda: (
            ballast.exists()
            and 0 < ballast.stat().st_size <= ballast.stat().st_blocks * 512
        ),
    )
    [[first], _] = cluster.fingerprints()

    # On a kernel without fscrypt, a directory is locked and not damaged.
    cluster.reboot()
    before = cluster.listing()
    for name in SERVERS:
        inject = (
            "--trace=ioctl",
            "--inject=ioctl:error=EOPNOTSUPP",
            f"--trace-path={cluster.data(name)}/encrypted",
        )
        cluster.launch(
            name, option, wrapper=("strace", "-Dfqq", "-o/dev/null", *inject)
        )
    until(
        "both complaints",
        lambda: all("has no fscrypt" in cluster.log(name) for name in SERVERS),
    )
    assert "waits for its disk key" in json.dumps(cluster.status()["findings"])
    assert cluster.listing() == before
    cluster.kill()

    # The disk's data is given up. Then the disk turns up again, locked.
    data = cluster.data("storage")
    replaced = data.rename(data.with_name("replaced"))
    declare_new(data)
    for name in SERVERS:
        cluster.launch(name, option)
    until("the finding", lambda: "groups_need_recovery" in cluster.codes())
    must(cluster.admin("storage", "recover", "--accept-data-loss"))
    refused(
        cluster.admin("storage", "salvage", "--disk", replaced),
        first,
        "--disk-key-file",
    )
    must(cluster.admin("storage", "salvage", "--disk", replaced, option))
    cluster.use()

    # One of two disks is not mounted during a rotation, and the metadata server has no earlier record of it.
    cluster.kill()
    shutil.rmtree(replaced)
    (cluster.data("metadata") / "encrypted/DIRECTORIES").unlink()
    data.rename(data.with_name("away"))
    declare_new(data.with_name("second"))
    with open(cluster.config("storage"), "a") as config:
        config.write(f'\n[[disks]]\nid = 2\npath = "{data.with_name("second")}"\n')
    cluster.key.rename(f"{cluster.key}.old")
    cluster.key.write_bytes(os.urandom(32))
    for name in SERVERS:
        cluster.launch(name, option)
    until(
        "the node's report",
        lambda: [it["disk"] for it in cluster.status()["directories"]] == [None, 1, 2],
    )
    refused(
        cluster.admin("disk-key", "retire", first),
        "still needed by disk 1 of storage node 1.",
    )


def a_conversion_before_the_finalization_locks_no_one_out(cluster: Cluster) -> None:
    """The chart and `up` convert at any feature level. Then the key is lost, and the upgrade is rolled back."""
    previous = cluster.binary = os.environ["HOLDFAST_TEST_PREVIOUS"]
    cluster.init()
    cluster.start()
    cluster.use("a")
    cluster.kill()
    cluster.binary = BINARY
    option = f"--disk-key-file={cluster.key}"
    cluster.start(option)
    cluster.expect("fscrypt")
    cluster.key.write_bytes(os.urandom(32))
    must(cluster.admin("disk-key", "rotate"))

    # The kernel has the keys at the first attempt, and not at the second.
    for stop in (cluster.kill, cluster.reboot):
        stop()
        for name in SERVERS:
            refused(
                holdfast(name, "--config", cluster.config(name), binary=previous),
                "format",
                "newer",
            )
    cluster.start(option)
    cluster.use("b")
    assert cluster.search(marks("b")) == set()


def main() -> None:
    scenes = [
        nothing_is_readable_and_a_wrong_key_harms_nothing,
        a_plain_cluster_converts_and_rotates_through_crashes,
        a_source_that_is_gone_is_replaced_without_a_restart,
        a_new_key_file_survives_a_power_cut,
        what_cannot_work_is_refused_before_anything_is_written,
        a_half_converted_cluster_gets_no_plain_server,
        no_mistake_locks_a_directory,
        *leaks.SCENES,
    ]
    by_name = {
        scene.__name__: scene
        for scene in (*scenes, a_conversion_before_the_finalization_locks_no_one_out)
    }
    for scene in [by_name[name] for name in sys.argv[2:]] or scenes:
        parent = os.environ.get("HOLDFAST_TEST_DATA")
        with (
            tempfile.TemporaryDirectory(prefix="holdfast-test-", dir=parent) as folder,
            contextlib.ExitStack() as stack,
        ):
            cluster = Cluster(Path(folder), stack)
            try:
                scene(cluster)
            except BaseException:
                for log in Path(folder).glob("*.log"):
                    print(f"== {log.name}\n{log.read_text()[-3000:]}")
                raise
        print(f"{scene.__name__}: passed", flush=True)


if __name__ == "__main__":
    main()
