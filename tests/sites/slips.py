"""Commands with a setting or a unit left out. Each must be refused, or leave all that it does not name as it was."""

import shutil

from operators.finding import Finding

# The operator means GiB, days, months or an increase.
_SLIPS = [
    ("volume", "limit", "db", "--size=20"),
    ("volume", "limit", "db", "--size=0"),
    ("volume", "limit", "db", "--size=+1G"),
    ("volume", "limit", "db", "--write-rate=100Mb/s"),
    ("volume", "retention", "7"),
    ("volume", "retention", "6m"),
    ("schedule", "set", "db", "--snapshots=1m=12"),
    ("backup", "create", "db", "a-mistyped-target"),
]
_LIMITS = {"--size=1TiB": "bytes_limit", "--inodes=1M": "inodes_limit"}
_RULES = ["daily=7", "weekly=4", "monthly=12"]
# From this feature level on, a cluster remembers the places of its backups.
_PLACES_LEVEL = 6


class Slips:
    def __init__(self, processes, cluster, random):
        self._processes = processes
        self._cluster = cluster
        self._random = random

    def make_some(self):
        self._omit_unit()
        self._random.choice([self._omit_limit, self._omit_rule, self._omit_key])()

    def _omit_unit(self):
        for words in self._random.sample(_SLIPS, 3):
            if self._cluster.run(*words):
                raise Finding("a command accepts a slip", " ".join(words))

    def _omit_limit(self):
        self._cluster.must("volume", "limit", "db", *_LIMITS)
        volume = self._cluster.must("volume", "limit", "db", self._random.choice(list(_LIMITS))).json
        if any(volume[field] is None for field in _LIMITS.values()):
            raise Finding("a limit that is left out is removed", volume)
        self._cluster.must("volume", "limit", "db", "--size=none", "--inodes=none")

    def _omit_rule(self):
        """On a volume of its own, because the story knows every snapshot of `db`."""
        name = self._processes.new_path("scheduled").name
        first, second = self._random.sample(_RULES, 2)
        self._cluster.must("volume", "create", name, f"--snapshots={first}")
        [task] = self._cluster.must("schedule", "set", name, f"--snapshots={second}").json
        if set(task["rules"].split(",")) != {first, second}:
            raise Finding("a rule that is left out is removed", task)
        self._cluster.must("volume", "delete", name, "--now")

    def _omit_key(self):
        """An encrypted target moves or loses its disk, and the operator does not name its key again."""
        key, place = self._processes.new_path("key"), self._processes.new_path("vault")
        key.write_text("a passphrase")
        name = place.name
        self._cluster.must("schedule", "target", "set", name, place, f"--key-file={key}")
        self._back_up(name, place)
        shutil.rmtree(place)
        if self._cluster.must("upgrade", "status").json["feature_level"] >= _PLACES_LEVEL:
            self._cluster.run("backup", "create", "db", self._random.choice([name, place]))
            if place.exists():
                raise Finding("a backup replaces a repository that is gone")
        if self._random.random() < 0.5:
            self._cluster.must("schedule", "target", "set", name, place, "--new-repository")
        else:
            place = self._processes.new_path("vault")
            self._cluster.must("schedule", "target", "set", name, place)
        self._back_up(name, place)
        self._cluster.must("schedule", "target", "remove", name)

    def _back_up(self, target, place):
        # A volume with lost files gets a partial backup, and the command fails.
        answer = self._cluster.run("backup", "create", "db", target)
        if not place.exists():
            raise Finding("a backup does not go to its target", answer)
        if self._cluster.run("backup", "list", place):
            raise Finding("a target that had a key gets a plain repository")
