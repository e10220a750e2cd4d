"""The scenes about what an encrypted cluster might leave in plain, or in the kernel, and about reading its disks."""

import json
import os
import shutil
import signal
import subprocess
from pathlib import Path

from encryption.cluster import (
    BINARY,
    SERVERS,
    Cluster,
    declare_new,
    free_address,
    marks,
    must,
    refused,
    until,
)


def a_conversion_overwrites_the_plain_files(cluster: Cluster) -> None:
    cluster.init()
    cluster.start()
    cluster.use("a")
    assert cluster.search(marks("a")) == marks("a")
    cluster.kill()
    cluster.start(f"--disk-key-file={cluster.key}")
    cluster.use()
    assert cluster.search(marks("a")) == set()


def no_new_directory_is_filled_in_plain(cluster: Cluster) -> None:
    option = f"--disk-key-file={cluster.key}"
    cluster.init()
    cluster.start(option)
    cluster.use("a")
    must(cluster.admin("metadata", "backup", cluster.folder / "backup"))

    def is_refused(subject: str) -> bool:
        return f"{subject} is new and not encrypted" in json.dumps(
            cluster.status()["findings"]
        )

    # A new metadata server loses its settings, as one does that gets them on its command line.
    must(cluster.admin("metadata", "add", "2", free_address()))
    config = cluster.directory / "metadata-2/config.toml"
    config.write_text(config.read_text().replace("[encryption]", ""))
    with open(cluster.folder / "second.log", "wb") as log:
        cluster.running["second"] = subprocess.Popen(
            [BINARY, "metadata", f"--config={config}"], stdout=log, stderr=log
        )
    until("the refusal of the server", lambda: is_refused("metadata server 2"))
    cluster.kill("second")
    stored = b"".join(
        path.read_bytes() for path in config.parent.rglob("*") if path.is_file()
    )
    assert not any(mark in stored for mark in marks("a"))
    must(cluster.admin("metadata", "remove", "2"))

    cluster.kill("metadata")
    former = cluster.data("metadata").rename(
        cluster.data("metadata").with_name("former")
    )
    restore = (
        "metadata",
        "restore",
        cluster.folder / "backup",
        "--config",
        cluster.config("metadata"),
    )
    refused(cluster.admin(*restore), "would be plain", "--disk-key-file")
    former.rename(cluster.data("metadata"))
    cluster.start(option)

    cluster.kill("storage")
    shutil.rmtree(cluster.data("storage"))
    declare_new(cluster.data("storage"))
    cluster.launch("storage")
    until("the refusal of the disk", lambda: is_refused("disk 1 of storage node 1"))
    cluster.kill("storage")
    cluster.launch("storage", option)
    until(
        "the accepted disk",
        lambda: "groups_need_recovery" in cluster.codes() and not is_refused("node 1"),
    )


def a_quarantine_is_sealed_and_an_administrator_opens_it(cluster: Cluster) -> None:
    """The mount is older than the conversion."""
    cluster.init()
    cluster.start()
    quarantine, opened = cluster.folder / "quarantine", cluster.folder / "opened"
    _, content, name, _ = sorted(marks("q"))
    with cluster.mounted("-o", f"quarantine={quarantine},writeback_delay=600") as mount:
        cluster.kill()
        cluster.start(f"--disk-key-file={cluster.key}")
        descriptor = os.open(mount / name.decode(), os.O_CREAT | os.O_WRONLY)
        os.write(descriptor, b"synced ")
        os.fsync(descriptor)
        os.write(descriptor, content)
        must(cluster.admin("fence", "--volume", "main"))
        until(
            "the quarantine",
            lambda: [it for it in quarantine.glob("*") if it.suffix != ".partial"],
        )
        os.closerange(descriptor, descriptor + 1)
    [folder] = quarantine.iterdir()
    visible = b"".join(bytes(path) + path.read_bytes() for path in folder.iterdir())
    assert (
        name not in visible
        and content not in visible
        and b"holdfast admin quarantine" in visible
    )
    must(cluster.admin("quarantine", folder, "--to", opened))
    [copy] = opened.glob(f"*{name.decode()}")
    assert (
        copy.read_bytes().endswith(content)
        and name in (opened / "ABOUT.txt").read_bytes()
    )
    refused(cluster.admin("quarantine", folder, "--to", opened), "exists")


def a_crash_writes_no_core_dump(cluster: Cluster) -> None:
    cluster.init("--disk-key-file", cluster.key)
    for name in SERVERS:
        cluster.launch(
            name,
            wrapper=("env", f"--chdir={cluster.folder}", "prlimit", "--core=1000000:"),
        )
    cluster.start()
    for name in SERVERS:
        process = cluster.running.pop(name)
        process.send_signal(signal.SIGABRT)
        assert (
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT).si_code
            == os.CLD_KILLED
        )
        process.wait()


def a_scrub_finds_rot_below_cached_pages(cluster: Cluster) -> None:
    cluster.init("--disk-key-file", cluster.key)
    cluster.start()
    cluster.use("a")
    # The stop writes the journal's data to its extents.
    cluster.running["storage"].terminate()
    cluster.running.pop("storage").wait()
    cluster.start()
    extent = max(
        cluster.data("storage").rglob("extent-*"),
        key=lambda path: path.stat().st_blocks,
    )
    with open(extent, "rb") as cached:
        first = os.lseek(cached.fileno(), 0, os.SEEK_DATA)
        os.pread(cached.fileno(), 1 << 20, first)
    listing = subprocess.run(
        ["filefrag", "-v", extent], capture_output=True, text=True, check=True
    ).stdout
    written = next(
        line
        for line in listing.splitlines()
        if ".." in line and "unwritten" not in line
    )
    with open(cluster.disks["storage"].file, "r+b") as image:
        image.seek((int(written.split(":")[2].split("..")[0]) + 8) * 4096)
        image.write(b"rot" * 16)
    answer = cluster.admin("scrub", "--now")
    assert " 1 bad block" in answer.stdout, answer


def up_leaves_no_key_in_the_kernel(cluster: Cluster) -> None:
    data = cluster.disks["storage"].point / "up"
    sizes = ("--metadata=1", "--storage=1", "--replicas=1", "--console=off")

    def run_up(before_stop: bytes) -> list[Path]:
        """Leaves these bytes in the key file, and returns the identities that the kernel can read afterwards."""
        with open(cluster.folder / "up.log", "wb") as log:
            command = [
                BINARY,
                "up",
                f"--data={data}",
                *sizes,
                f"--disk-key-file={cluster.key}",
            ]
            cluster.running["up"] = subprocess.Popen(command, stdout=log, stderr=log)
        until("the mount", lambda: "ready mount" in cluster.log("up"))
        cluster.key.write_bytes(before_stop)
        cluster.running["up"].terminate()
        assert cluster.running.pop("up").wait() == 0
        return [
            path
            for path in data.glob("*/data/encrypted/*")
            if path.name.lower() == "identity"
        ]

    assert run_up(cluster.key.read_bytes()) == []
    assert len(run_up(os.urandom(32))) == 2, (
        "the kernel's keys are the only rescue once the disk key is lost"
    )


SCENES = [
    a_conversion_overwrites_the_plain_files,
    no_new_directory_is_filled_in_plain,
    a_quarantine_is_sealed_and_an_administrator_opens_it,
    a_crash_writes_no_core_dump,
    a_scrub_finds_rot_below_cached_pages,
    up_leaves_no_key_in_the_kernel,
]
