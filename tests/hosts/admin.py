"""Where the operator types: one command for each event, and when that is not enough only printed commands."""

import re
import shlex
from collections import Counter
from collections.abc import Callable
from random import Random

from machines import Machine
from operators.advice import Advice, Adviser, placeholders
from operators.answer import Answer, Status, describe
from operators.finding import Finding, attempts

_SAYS_TO_REPEAT = re.compile(r"\b(again|repeat|wait)\b", re.IGNORECASE)
_SAYS_TO_COPY = re.compile(r"Copy the disk's directory to .* a voter")
_TOKEN = re.compile(r"holdfast1_\S+")
# Advice leads in a circle if one command gets the same refusal this often.
_REFUSALS_MAX = 4


def token_in(answer: Answer) -> str:
    if not (found := _TOKEN.search(answer.output)):
        raise Finding("no host makes a token", answer)
    return found[0]


def _as_printed(words: list[str]) -> list[str]:
    """A join as `holdfast host token` prints it, with the token on standard input."""
    if words[1:3] != ["host", "join"] or len(words) < 4 or not _TOKEN.fullmatch(words[3]):
        return words
    return ["sh", "-c", f"echo {words[3]} | {shlex.join([*words[:3], *words[4:]])}"]


def _is_for_any_voter(words: list[str]) -> bool:
    return "--disk" not in words and (words[1] != "host" or words[2] == "remove")


class Operator:
    def __init__(self, hosts: list[Machine], random: Random) -> None:
        # The machines that should have servers. The story changes this list.
        self._hosts = hosts
        self._random = random
        # The machine that the current event has happened to. The operator administers from the others.
        self.affected: Machine | None = None
        # The next command that changes a host is first killed after this many seconds.
        self.interruption: float | None = None
        # The host to administer from, instead of a random voter.
        self.preferred: Machine | None = None
        # The machines by their addresses before the network was renumbered.
        self.moved: dict[str, Machine] = {}
        # The machine on which a disk that was given up works again.
        self.finder: Machine | None = None
        # The machine that the operator's own command runs on.
        self._typing_on: Machine | None = None

    def survivors(self) -> list[Machine]:
        others = [host for host in self._hosts if host is not self.affected and host.is_on()]
        return self._random.sample(others, len(others))

    def status(self) -> Status:
        answer = self.survivors()[0].ask(["holdfast", "admin", "status", "--json"])
        if not answer.output:
            raise Finding("status fails on a host that nothing has happened to", answer)
        status: Status = answer.json
        return status

    def wait_for(self, condition: Callable[[Status], bool], complaint: str) -> None:
        for _ in attempts():
            status = self.status()
            if condition(status):
                return
        raise Finding(complaint, describe(status))

    def voters(self, status: Status) -> list[Machine]:
        """The operator's hosts that run and have a vote."""
        servers = [server for server in status["metadata"] if (server["place"], server["state"]) == ("voter", "up")]
        # Before an upgrade is finalized, status shows the former address of a server that has moved.
        ids = [str(server["id"]) for server in servers]
        return [host for host in self._hosts if host.is_on() and any(host.has_server("metadata", id) for id in ids)]

    def _type(self, machine: Machine, command: list[str]) -> Answer:
        if self.interruption is not None and command[1] == "host" and command[2] != "token":
            seconds = self.interruption
            self.interruption = None
            machine.interrupt(command, seconds)
        return machine.run(_as_printed(command))

    def administer(self, command: list[str]) -> Answer:
        """Runs a command on one of the other hosts that vote. Root on any of them must be able to."""
        if self.preferred and self.preferred.is_on():
            return self._type(self.preferred, command)
        for _ in attempts():
            status = self.status()
            if candidates := [host for host in self.survivors() if host in self.voters(status)]:
                return self._type(candidates[0], command)
        raise Finding("no other host has a vote", describe(status))

    def must(self, command: list[str]) -> None:
        if not (answer := self.administer(command)):
            raise Finding(f"`{shlex.join(command[:4])}` fails", answer)

    def token(self) -> str:
        return token_in(self.administer(["holdfast", "host", "token"]))

    def join(self, machine: Machine, *options: str, token: str | None = None) -> None:
        self.achieve(machine, ["holdfast", "host", "join", token or self.token(), *machine.disk_options(), *options])

    def achieve(self, machine: Machine, command: list[str]) -> Answer:
        """Runs a command until it succeeds, and after each refusal does what that says."""
        name = f"`{shlex.join(command[:3])}`"
        refusals: Counter[str] = Counter()
        adviser = Adviser(self)
        for _ in attempts():
            if answer := self._type(machine, command):
                return answer
            refusals[answer.errors] += 1
            self._typing_on = machine
            results = adviser.follow_refusal(answer, machine.name)
            self._typing_on = None
            for advice, result in results:
                # The refusal has named a better form of the same command.
                if result and advice.words[:3] == command[:3]:
                    return result
            if not results and not _SAYS_TO_REPEAT.search(answer.errors):
                raise Finding(f"{name} fails and names no command", answer)
            if results and refusals[answer.errors] == _REFUSALS_MAX:
                raise Finding(f"the advice of {name} leads in a circle", f"{answer}\n{results[-1][1]}")
        raise Finding(f"{name} keeps failing", answer)

    def has_server(self, role: str, name: str) -> bool:
        return any(host.has_server(role, name) for host in self._hosts)

    def _machine_for(self, advice: Advice) -> Machine | None:
        """The machine that the advice speaks of, if that runs."""
        if self._typing_on:
            return self._typing_on
        if advice.words[1] != "host":
            return self.finder
        named = re.findall(r"node-\d+|\d+(?:\.\d+){3}", advice.context)
        hosts = [host for word in reversed(named) for host in self._hosts if word in (host.name, host.address)]
        machine = next(iter(hosts), None) if named else self.affected
        return machine if machine in self._hosts and machine.is_on() else None

    def _fill_in(self, line: str, machine: Machine | None) -> str:
        for old, moved in self.moved.items():
            line = line.replace(f"{old}=NEW", f"{old}={moved.address}")
        if machine:
            disks = machine.unused_stores() if " salvage " in line else machine.disks
            line = line.replace("--disk DIR", shlex.join(f"--disk={disk}" for disk in disks) or "--disk DIR")
            line = line.replace("ADDRESS", machine.address)
            line = line.replace("join TOKEN", shlex.join(["join", "TOKEN", *machine.key_options()]))
        return line

    def can_paste(self, advice: Advice) -> bool:
        machine = self._machine_for(advice)
        is_complete = placeholders(self._fill_in(advice.line, machine)) <= {"TOKEN"}
        return is_complete and (machine is not None or _is_for_any_voter(advice.words))

    def paste(self, advice: Advice) -> Answer:
        machine = self._machine_for(advice)
        words = [self.token() if word == "TOKEN" else word for word in shlex.split(self._fill_in(advice.line, machine))]
        if not machine or _is_for_any_voter(advice.words):
            return self.administer(words)
        answer = self._type(machine, words)
        if not _SAYS_TO_COPY.search(answer.errors):
            return answer
        voter = self.voters(self.status())[0]
        with voter.copies_of(machine, machine.unused_stores()) as copies:
            return voter.run([*words[: words.index("salvage") + 1], *(f"--disk={copy}" for copy in copies)])
