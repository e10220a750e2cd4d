"""An operator who knows one command for each event, and when that is not enough only pastes printed commands."""

import json
import re
import shlex
import time
from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

from dead_end import DeadEnd, attempts
from machines import Answer, Machine

Status = dict[str, Any]

# A command that changes hosts or servers. It ends with its quotation, its clause or its line.
_COMMAND = re.compile(
    r"holdfast (?:host (?:join|leave|remove|update)|admin (?:storage|metadata) (?:remove|replace))"
    r".*?(?=`|[.,;] |\.?$)",
    re.MULTILINE,
)
_SAYS_TO_REPEAT = re.compile(r"\b(again|repeat|wait)\b", re.IGNORECASE)
# Advice leads in a circle if one command gets the same refusal this often.
_REFUSALS_MAX = 4
# How long a finding lasts before the operator acts on it. Many end by themselves.
_HESITATION_SECONDS = 10


def describe(status: Status) -> str:
    return "\n".join(f"{one['code']}: {one['summary']}. {one['action']}" for one in status.get("findings", []))


def _names(text: str, address: str) -> bool:
    return f"{address}:" in text


def _is_for_a_survivor(command: list[str]) -> bool:
    return command[1] == "admin" or command[2] == "remove"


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
        self.pasted = 0

    def _survivors(self) -> list[Machine]:
        others = [host for host in self._hosts if host is not self.affected]
        return self._random.sample(others, len(others))

    def status(self) -> Status:
        answer = self._survivors()[0].ask(["holdfast", "admin", "status", "--json"])
        if not answer.output:
            raise DeadEnd(f"status fails on a host that nothing has happened to\n{answer}")
        status: Status = json.loads(answer.output)
        return status

    def wait_for(self, condition: Callable[[Status], bool], complaint: str) -> None:
        for _ in attempts():
            status = self.status()
            if condition(status):
                return
        raise DeadEnd(f"{complaint}\n{describe(status)}")

    def _type(self, machine: Machine, command: list[str]) -> Answer:
        if self.interruption is not None and command[1] == "host" and command[2] != "token":
            seconds = self.interruption
            self.interruption = None
            machine.interrupt(command, seconds)
        return machine.run(command)

    def administer(self, command: list[str]) -> Answer:
        """Runs a command on one of the other hosts that vote. Root on any of them must be able to."""
        if self.preferred and self.preferred.is_on():
            return self._type(self.preferred, command)
        voters = [server["address"] for server in self.status()["metadata"] if server["place"] == "voter"]
        candidates = [host for host in self._survivors() if _names(" ".join(voters), host.address)]
        if not candidates:
            raise DeadEnd(f"no other host has a vote; the voters are {voters}")
        return self._type(candidates[0], command)

    def token(self) -> str:
        answer = self.administer(["holdfast", "host", "token"])
        found = re.search(r"holdfast1_\S+", answer.output)
        if not found:
            raise DeadEnd(f"no host makes a token\n{answer}")
        return found[0]

    def join(self, machine: Machine, *options: str) -> None:
        disks = [f"--disk={disk}" for disk in machine.disks]
        self.achieve(machine, ["holdfast", "host", "join", self.token(), *disks, *options])

    def achieve(self, machine: Machine, command: list[str]) -> None:
        """Runs a command until it succeeds, and after each refusal does what that says."""
        name = f"`{shlex.join(command[:3])}` on {machine.name}"
        refusals: Counter[str] = Counter()
        for _ in attempts():
            answer = self._type(machine, command)
            if answer:
                return
            refusals[answer.errors] += 1
            results = self._paste(answer.errors, machine)
            if not results and not _SAYS_TO_REPEAT.search(answer.errors):
                raise DeadEnd(f"{name} fails and names no command\n{answer}")
            if results and refusals[answer.errors] == _REFUSALS_MAX:
                raise DeadEnd(f"the advice of {name} leads in a circle\n{answer}\n{results[-1]}")
        raise DeadEnd(f"{name} keeps failing\n{answer}")

    def _paste(self, text: str, machine: Machine | None, depth: int = 2) -> list[Answer]:
        """Tries the commands in a text until one succeeds. `machine` is the one that it is about, unless that is gone."""
        answers: list[Answer] = []
        for line in _COMMAND.findall(text):
            command = [self.token() if word == "TOKEN" else word for word in shlex.split(line)]
            if "DIR" in command:
                # The event's own command has named the disks already.
                continue
            if _is_for_a_survivor(command):
                answers.append(self.administer(command))
            elif machine:
                answers.append(
                    self._type(machine, [machine.address if word == "ADDRESS" else word for word in command])
                )
            else:
                continue
            self.pasted += 1
            if answers[-1]:
                break
            if depth > 1:
                answers += self._paste(answers[-1].errors, machine, depth - 1)
        return answers

    def write_off(self, address: str) -> None:
        """Does what status advises for the storage node of a machine that will never return."""
        for _ in attempts():
            for finding in self.status()["findings"]:
                if finding["code"] == "node_down" and _names(finding["summary"], address):
                    answers = self._paste(finding["action"], None)
                    if not any(answers):
                        said = "\n".join(map(str, answers))
                        raise DeadEnd(f"status names no command that removes a lost host\n{finding['action']}\n{said}")
                    return
        raise DeadEnd(f"status does not report the loss of {address}")

    def _lacks(self, status: Status) -> str:
        """How the cluster differs from a healthy one with three voters and exactly the operator's hosts and disks."""
        found = sorted(
            (node["address"].partition(":")[0], sum(disk["state"] == "up" for disk in node["disks"]))
            for node in status["storage"]
        )
        wanted = sorted((host.address, len(host.disks)) for host in self._hosts)
        places = [server["place"] for server in status["metadata"]]
        # The disks are directories, so their free space is that of the machine that runs the test.
        findings = [finding for finding in status["findings"] if finding["code"] != "pool_nearly_full"]
        if not status["healthy"] or any(finding["severity"] != "notice" for finding in findings):
            return "the cluster stays unhealthy"
        if places != ["voter"] * 3:
            return f"status says healthy, but the metadata servers are {places}"
        if found != wanted:
            return f"status says healthy, but the nodes and their numbers of disks are {found}, not {wanted}"
        return ""

    def wait_until_whole(self) -> None:
        self.wait_for(lambda status: not self._lacks(status), "the cluster does not recover from a restart by itself")

    def heal(self) -> None:
        """Waits until the cluster is whole. Follows each finding once that lasts and is about the affected machine."""
        first_seen: dict[str, float] = {}
        followed: set[str] = set()
        for _ in attempts():
            status = self.status()
            if not (lack := self._lacks(status)):
                return
            for finding in status["findings"]:
                action = finding["action"]
                age = time.monotonic() - first_seen.setdefault(action, time.monotonic())
                is_of_other = any(_names(finding["summary"], host.address) for host in self._survivors())
                if age > _HESITATION_SECONDS and action not in followed and not is_of_other:
                    followed.add(action)
                    if self._paste(action, self.affected if self.affected in self._hosts else None):
                        first_seen.clear()
                        break
        raise DeadEnd(f"{lack}\n{describe(status)}")
