"""An operator who pastes the commands that status and errors print, the mildest first.

The operator has no list of repairs. It only knows which words give something up, and what is really gone.
"""

import re
import shlex
import time
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Protocol

from operators.answer import Answer, Problem, Status

# A command ends with its quotation, its clause or its line.
_COMMAND = re.compile(r"holdfast (?:host|admin|volume|backup) [a-z].*?(?=`|[.,;:] | \(|\.?$)", re.MULTILINE)
# These change nothing, or start what the test's machines start by themselves.
_IS_IDLE = re.compile(r" (--help|status|list|wait|fsck|sessions|events|info|token|serve)\b")
# What only a person may decide: which side of a history wins, that zeros will do, whom to lock out, or that the
# metadata is lost for good.
_DECIDES = re.compile(
    r" (accept|accept-zeros|promote|standby create|revoke|--rotate-ca|delete|restore --disk DIR|move \S+$)(?!\S)"
)
_REMOVES = re.compile(r" (host|storage|metadata) (?:remove|replace) (\S+)")
_GIVES_UP = re.compile(r" (--accept-data-loss|--force|--cancel|--drop|purge|leave)\b")


class Risk(IntEnum):
    NONE = 0
    REMOVES_SERVER = 1
    GIVES_UP_DATA = 2


# How long status names a command before the operator runs it. Many findings end by themselves.
_HESITATION_SECONDS = {Risk.NONE: 6, Risk.REMOVES_SERVER: 0, Risk.GIVES_UP_DATA: 2}
# How long the operator lets a command take effect before repeating it, or giving up what is on an intact disk.
_EFFECT_SECONDS = 20


@dataclass(frozen=True)
class Advice:
    line: str
    # What the finding is about, and all that is said before the command. It may name the host to run it on.
    subject: str = ""
    context: str = field(default="", compare=False)

    @property
    def words(self) -> list[str]:
        return shlex.split(self.line)

    @property
    def risk(self) -> Risk:
        if _GIVES_UP.search(self.line):
            return Risk.GIVES_UP_DATA
        return Risk.REMOVES_SERVER if _REMOVES.search(self.line) else Risk.NONE


def commands(text: str, subject: str = "") -> list[Advice]:
    """The commands in a text that change something."""
    found = (Advice(match[0], subject, text[: match.start()]) for match in _COMMAND.finditer(text))
    return [advice for advice in found if not _IS_IDLE.search(advice.line)]


def commands_of(problem: Problem) -> list[Advice]:
    return commands(f"{problem['summary']}. {problem['action']}", problem["subject"])


def placeholders(line: str) -> set[str]:
    return set(re.findall(r"(?<=[ =])[A-Z]{2,}\d?\b", line))


class Shell(Protocol):
    """Where the operator pastes."""

    def has_server(self, role: str, name: str) -> bool:
        """Whether this `host`, `storage` node or `metadata` server still exists on one of the operator's machines."""

    def can_paste(self, advice: Advice) -> bool:
        """Whether the command's machine is there, and the operator can fill in its placeholders."""

    def paste(self, advice: Advice) -> Answer: ...


class Adviser:
    """Follows the advice for one repair."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._named_since: dict[Advice, float] = {}
        self._pasted_at: dict[Advice, float] = {}
        self._done: set[Advice] = set()
        # Nothing is removed twice: a second replacement would make a second new server.
        self._removed: set[str] = set()

    def _agrees(self, advice: Advice) -> bool:
        removal = _REMOVES.search(advice.line)
        if _DECIDES.search(advice.line) or (removal and self._shell.has_server(removal[1], removal[2])):
            return False
        return not (removal and removal[0] in self._removed) and self._shell.can_paste(advice)

    def _of_problem(self, problem: Problem, is_disk_gone: bool) -> list[Advice]:
        severity: str = problem["severity"]

        def fits(advice: Advice) -> bool:
            if advice.risk < Risk.GIVES_UP_DATA:
                return severity != "notice"
            # Data that waits for an intact disk must come back, and no host of the operator's is to retire.
            is_wanted = severity in ("notice", "unavailable")
            return (is_disk_gone or not is_wanted) and " leave" not in advice.line

        return [advice for advice in commands_of(problem) if fits(advice) and self._agrees(advice)]

    def has_more(self, problem: Problem, is_disk_gone: bool) -> bool:
        """Whether the finding names a command that has yet to succeed."""
        return not self._done.issuperset(self._of_problem(problem, is_disk_gone))

    def follow(self, status: Status, is_disk_gone: bool) -> None:
        """Pastes at most one command: the mildest new one, or else the one whose last attempt is the oldest."""
        now = time.monotonic()
        named = [advice for problem in status["findings"] for advice in self._of_problem(problem, is_disk_gone)]
        self._named_since = {advice: self._named_since.get(advice, now) for advice in named}
        if not named:
            return
        advice = min(named, key=lambda advice: (self._pasted_at.get(advice, 0), advice.risk))
        due = self._named_since[advice] + _HESITATION_SECONDS[advice.risk]
        if advice in self._pasted_at:
            due = max(due, self._pasted_at[advice] + (_EFFECT_SECONDS if advice in self._done else 3))
        if advice.risk == Risk.GIVES_UP_DATA and not is_disk_gone:
            due = max([due, *self._pasted_at.values()]) + _EFFECT_SECONDS
        if now >= due:
            self._paste(advice, depth=2)

    def follow_refusal(self, refusal: Answer, subject: str, depth: int = 2) -> list[tuple[Advice, Answer]]:
        """Tries the commands in an error until one succeeds."""
        tried: list[tuple[Advice, Answer]] = []
        for advice in sorted(filter(self._agrees, commands(refusal.errors, subject)), key=lambda advice: advice.risk):
            tried += self._paste(advice, depth - 1)
            if tried[-1][1]:
                break
        return tried

    def _paste(self, advice: Advice, depth: int) -> list[tuple[Advice, Answer]]:
        # Without a terminal, this command cannot ask for consent.
        needs_consent = advice.line.endswith(" finalize")
        answer = self._shell.paste(replace(advice, line=f"{advice.line} --yes") if needs_consent else advice)
        self._pasted_at[advice] = time.monotonic()
        if answer:
            self._done.add(advice)
            self._removed.update(removal[0] for removal in _REMOVES.finditer(advice.line))
        return [(advice, answer), *(self.follow_refusal(answer, advice.subject, depth) if depth and not answer else [])]
