"""The check after each step.

* Every synced file is readable, or status names commands that lead there, or every disk that had it is gone.
* No read returns other bytes than the synced ones.
* While a file is unreadable, status does not say `healthy`.
* Whenever a cluster of several hosts says `healthy`, the test may switch off any host, and I/O goes on.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Protocol

from operators.advice import Adviser, Shell
from operators.answer import Problem, Status, describe
from operators.disks import GoneDisks, Synced
from operators.finding import Finding, attempts

# The findings that report unreadable files, which last until those are replaced or removed.
ABOUT_LOST_FILES = ("blocks_damaged", "files_lost")


class Site(Protocol):
    """One cluster, as the check sees it."""

    @property
    def shell(self) -> Shell: ...

    def note(self, text: str) -> None: ...

    def status(self) -> Status: ...

    def synced(self) -> Mapping[str, Synced]: ...

    def read(self) -> Mapping[str, object]:
        """The contents of all files through new mounts, with `None` for those that give EIO. It may add files."""

    def lives_with(self, problem: Problem) -> bool:
        """Whether the finding may remain once its advice has been followed."""

    def challenge(self, status: Status) -> bool:
        """May switch off a host of a healthy cluster, do I/O, and switch it on again. Returns whether it did."""


class Check:
    def __init__(self, site: Site) -> None:
        self._site = site
        self._gone = GoneDisks()
        self._adviser = Adviser(site.shell)
        self._described = ""

    def lose_disk(self, directory: Path) -> object:
        """Call this before a disk is destroyed or taken away. Returns the ticket for `regain_disk`."""
        return self._gone.add(directory, self._site.synced().values())

    def recall_lost_disk(self) -> None:
        """Restored metadata knows a disk that is gone, so the cluster may wait for it again. That excuses no loss."""
        self._gone.add_without_files()

    def regain_disk(self, ticket: object) -> None:
        """The operator has given the intact disk back to the cluster, which owes its files again."""
        self._gone.bring_back(ticket)

    def may_have_lost_files(self) -> bool:
        return any(map(self._gone.excuse, self._site.synced().values()))

    def status(self) -> Status:
        """The status, whose claim to health may have been put to the test."""
        while True:
            status = self._site.status()
            shape = str([(problem["code"], problem["subject"]) for problem in status["findings"]])
            if shape != self._described:
                self._described = shape
                self._site.note(describe(status))
            if not (status["healthy"] and self._site.challenge(status)):
                return status

    def follow_advice(self, complain: Callable[[Status], str]) -> None:
        """Does what status says, until there is no complaint."""
        for _ in attempts():
            status = self.status()
            if not (complaint := complain(status)):
                return
            self._adviser.follow(status, bool(self._gone))
        raise Finding(complaint, describe(status))

    def run(self) -> Mapping[str, object]:
        """Repairs the cluster by its own advice, and returns what its files hold."""
        found: dict[str, object] = {}

        def complain(status: Status) -> str:
            for problem in status["findings"]:
                if problem["severity"] == "notice":
                    continue
                if not self._site.lives_with(problem) or self._adviser.has_more(problem, bool(self._gone)):
                    return f"status names no command that ends `{problem['code']}`"
            found.update(self._read())
            lost = sorted(name for name, contents in found.items() if contents is None)
            if lost and status["healthy"] and self._site.status()["healthy"]:
                raise Finding("status says healthy while files give EIO", lost)
            synced = self._site.synced()
            owed = [name for name in lost if not self._gone.excuse(synced[name])]
            return f"status names no command that brings back files of an intact disk\n{owed}" if owed else ""

        self.follow_advice(complain)
        self._adviser = Adviser(self._site.shell)
        self._gone.keep_only(file for name, file in self._site.synced().items() if found[name] is None)
        return found

    def _read(self) -> Mapping[str, object]:
        found, synced = self._site.read(), self._site.synced()
        compare(found, synced)
        return found


def compare(found: Mapping[str, object], synced: Mapping[str, Synced]) -> None:
    """The names are the synced ones, and each file is right or gives EIO."""
    if found.keys() != synced.keys():
        raise Finding("the names are not the synced ones", sorted(found.keys() ^ synced.keys()))
    known = {name: file.contents for name, file in synced.items() if file.contents is not None}
    if wrong := {name: found[name] for name, contents in known.items() if found[name] not in (None, contents)}:
        raise Finding("synced files have other bytes", f"found {wrong}\nexpected {[known[name] for name in wrong]}")
