"""The files that the test has synced, which every host must be able to read."""

import hashlib
from dataclasses import replace

from machines import Machine
from operators.answer import Answer
from operators.disks import MARKER_BYTES, Synced
from operators.finding import Finding

MAIN = "main"
# Has one replica, so that disks with the last copy of a file exist.
SCRATCH = "scratch"
_REPLICAS = {MAIN: 3, SCRATCH: 1}
# Enough that most of the 8 groups get data in each round.
_FILES_PER_ROUND = 8
# Whole blocks, which can overwrite lost ones.
_FILE_BYTES = 16 * 4096

_MOUNT = "holdfast mount $0 /run/volume --background --cluster=/etc/holdfast/cluster.toml"
_IN_VOLUME = f"{_MOUNT} >&2; trap 'cd /; umount /run/volume' EXIT; cd /run/volume; "
_READ = "sha256sum * 2>&1 || true"
# Each argument is a line that fills the file of the name before its colon.
_WRITE = f"""for line; do
    yes "$line" | dd of="${{line%%:*}}" bs={_FILE_BYTES} count=1 iflag=fullblock conv=notrunc,fsync status=none
done; sync ."""


def mount(machine: Machine) -> Answer:
    return machine.run(["sh", "-c", _MOUNT, MAIN])


def _in_volume(machine: Machine, volume: str, script: str, arguments: list[str]) -> str:
    answer = machine.ask(["sh", "-ec", _IN_VOLUME + script, volume, *arguments])
    if not answer:
        raise Finding(f"I/O in the volume {volume} fails or hangs", f"on {machine.name}: {answer}")
    return answer.output


def _digests(volume: str, output: str) -> dict[str, str | None]:
    found: dict[str, str | None] = {}
    for line in output.splitlines():
        first, name, *error = line.replace(":", "").split()
        if error not in ([], ["Input/output", "error"]):
            raise Finding("a read fails with another error than EIO", line)
        found[f"{volume}/{name}"] = None if error else first
    return found


class Files:
    def __init__(self) -> None:
        self.volumes = [MAIN]
        # By volume and name, as in `main/7`.
        self.synced: dict[str, Synced] = {}
        self._serial = 0

    def add_and_read(self, machine: Machine, *volumes: str) -> dict[str, str | None]:
        """Writes and syncs new files through new mounts. Returns what all files of those volumes then hold."""
        found: dict[str, str | None] = {}
        for volume in volumes or self.volumes:
            lines = [self._new_line(volume, None) for _ in range(_FILES_PER_ROUND)]
            found |= _digests(volume, _in_volume(machine, volume, f"{_WRITE}; {_READ}", lines))
        return found

    def overwrite(self, machine: Machine, path: str) -> None:
        volume, name = path.split("/")
        _in_volume(machine, volume, _WRITE, [self._new_line(volume, name)])

    def remove(self, machine: Machine, paths: list[str]) -> dict[str, Synced]:
        """Returns what a restore of older metadata may bring back in their place."""
        for volume in self.volumes:
            if names := [path.split("/")[1] for path in paths if path.startswith(f"{volume}/")]:
                _in_volume(machine, volume, 'rm "$@"; sync .', names)
        return {path: replace(self.synced.pop(path), replicas=0) for path in paths}

    def _new_line(self, volume: str, name: str | None) -> str:
        self._serial += 1
        name = name or str(self._serial)
        line = f"{name}:version-{self._serial}-in-{volume}"
        data = (f"{line}\n" * _FILE_BYTES)[:_FILE_BYTES].encode()
        digest = hashlib.sha256(data).hexdigest()
        self.synced[f"{volume}/{name}"] = Synced(digest, data[:MARKER_BYTES], _REPLICAS[volume])
        return line
