"""Runs the jobs of all hosts at once, through an outage if there is one."""

import time
from dataclasses import dataclass
from typing import NamedTuple

from jobs import TOP
from outages import in_outage, silence
from program import Step, call
from results import Errno

# Enough for each mount to see that it shares its files with the others (P4).
_FIRST_ROUNDS = 4
# How long the jobs go on after an outage, and then each makes one more round.
_AFTER_SECONDS = 0.5


class Task(NamedTuple):
    """One call of a job."""

    step: Step
    result: object

    @property
    def error(self):
        return self.result if isinstance(self.result, Errno) else getattr(self.result, "error", None)


@dataclass(frozen=True)
class Plan:
    # How long the jobs run undisturbed.
    delay: float
    # The hosts that then fall silent, for `seconds`. `how` and `lag` are those of `silence`.
    silent: str = ""
    how: str = "freeze"
    seconds: float = 0
    lag: float = 0
    # If set, the outage begins this long after a round of the silent hosts, while no job is in a call.
    idle: float | None = None
    # Whether the other hosts' jobs begin only with the outage. A mount buffers most where nobody else has looked.
    alone: bool = False


class Shift:
    def __init__(self, lockstep, lanes, plan):
        self._lockstep, self.plan = lockstep, plan
        self.silent = [host for host in plan.silent if host in lockstep.hosts]
        # A lane without a rest would fill the disk.
        lanes = [lane for lane in lanes if lane and lane[0].host in lockstep.hosts and lane[-1].name == "rest"]
        self._lanes = {lane[0].process: list(map(self._adapt, lane)) for lane in lanes}
        self.steps = [step for lane in self._lanes.values() for step in lane]
        self.tasks, self._running = [], []
        # The last content of each file without a name.
        self.nameless = {}

    def _adapt(self, step):
        # P4: a host that is caught between reopening a shared log and its next append may look like a standby.
        if step.host in self.silent and self.plan.idle is None and step.get("path") == f"{TOP}/all/append":
            step = step.with_arguments(keep=True) if step.name == "record" else step
        return in_outage(self._lockstep, step) if self.silent else step

    @property
    def live(self):
        """The hosts with a job that never fall silent."""
        return sorted({step.host for step in self.steps} - set(self.silent))

    @property
    def circumstances(self):
        if not self.silent:
            return "without an outage"
        return f"with a {self.plan.how} of {'some' if self.live else 'all'} hosts"

    def run(self):
        """The jobs make whole rounds before and after the outage, however slow the machine is."""
        early = [process for process in self._lanes if process[0] in self.silent or not self.plan.alone]
        self._round(early * _FIRST_ROUNDS)
        self._start(early)
        time.sleep(self.plan.delay)
        if self.silent:
            self._outage()
        self._stop()
        self._round(self._lanes)
        for process in self._lanes:
            errors, contents = self._lockstep.agents.call(call(process, "end_job"))
            self.tasks += [Task(call(process, "end_job", path=path), error) for path, error in errors.items()]
            self.nameless |= contents
        self._lockstep.calls_compared += len(self.tasks)

    def errors(self):
        """The call and error of each failure."""
        return [(task.step, task.error) for task in self.tasks if task.error]

    def _outage(self):
        plan = self.plan
        if plan.idle is not None:
            self._stop()
            self._round([process for process in self._lanes if process[0] in self.silent])
            time.sleep(plan.idle)
        with silence(self._lockstep, self.silent, plan.how, plan.lag):
            self._start([process for process in self._lanes if process not in self._running])
            time.sleep(plan.seconds)
        time.sleep(_AFTER_SECONDS)

    def _round(self, processes):
        for process in processes:
            self._lockstep.agents[process].start(self._lanes[process][:-1])
            self._gather(process)

    def _start(self, processes):
        for process in processes:
            self._lockstep.agents[process].start(self._lanes[process], repeat=True)
        self._running += processes

    def _stop(self):
        for process in self._running:
            self._lockstep.agents[process].stop()
        while self._running:
            self._gather(self._running.pop())

    def _gather(self, process):
        lane, results = self._lanes[process], self._lockstep.agents[process].wait()
        tasks = (Task(lane[number % len(lane)], timed.result) for number, timed in enumerate(results))
        self.tasks += [task for task in tasks if task.step.name != "rest"]
