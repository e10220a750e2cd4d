"""The files that the test has synced, which every host must be able to read."""

import hashlib

from dead_end import DeadEnd
from machines import Answer, Machine

_POINT = "/run/volume"
# Enough that most of the 8 groups get data in each round.
_FILES_PER_ROUND = 8
_FILE_BYTES = 100_000


def mount(machine: Machine) -> Answer:
    return machine.run(["holdfast", "mount", "main", _POINT, "--background", "--cluster=/etc/holdfast/cluster.toml"])


class Files:
    def __init__(self) -> None:
        self._digests: dict[str, str] = {}

    def __len__(self) -> int:
        return len(self._digests)

    def check_and_add(self, machine: Machine) -> None:
        """Reads all files through a new mount, and then writes and syncs some more."""
        if not (answer := mount(machine)):
            raise DeadEnd(f"{machine.name} cannot mount\n{answer}")
        answer = machine.ask(["find", _POINT, "-type", "f", "-exec", "sha256sum", "{}", "+"])
        found = {path: digest for digest, path in map(str.split, answer.output.splitlines())}
        if not answer or found != self._digests:
            wrong = sorted({path for path, _ in found.items() ^ self._digests.items()})
            raise DeadEnd(f"synced files are lost or changed: {wrong}\n{answer.errors}")
        paths = [f"{_POINT}/{len(self) + number}" for number in range(_FILES_PER_ROUND)]
        script = f'for path; do yes "$path" | head -c {_FILE_BYTES} >"$path"; done; sync "$@" {_POINT}; umount {_POINT}'
        if not (answer := machine.ask(["sh", "-ec", script, "sh", *paths])):
            raise DeadEnd(f"{machine.name} cannot write\n{answer}")
        for path in paths:
            self._digests[path] = hashlib.sha256((f"{path}\n" * _FILE_BYTES)[:_FILE_BYTES].encode()).hexdigest()
