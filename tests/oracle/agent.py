"""Agents: the processes that make a program's calls. The tester itself never enters a mount, so no hang can stop it.

An agent's root directory is the tree under test. No path or symbolic link leads out of it.
"""

import contextlib
import multiprocessing
import os
import signal
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

import linux
import signals
from handles import Handles
from results import Errno, Finding, Timed

# The user id, group id and supplementary groups for each value of a call's `user`.
USERS = [(0, 0, []), (1000, 1000, []), (1001, 1000, [1002]), (1002, 1003, [1000])]
# The watchdog. The longest legitimate wait is for a silent host's fence, about 15 s.
HANG_SECONDS = 90


class Agent:
    def __init__(self, root, process_class, handles):
        self._connection, theirs = multiprocessing.Pipe()
        self._running = None
        self.pid = os.fork()
        if self.pid == 0:
            try:
                _serve(theirs, root, process_class, handles)
            except (EOFError, ConnectionError):
                pass
            except BaseException:
                traceback.print_exc()
                raise
            finally:
                os._exit(0)
        theirs.close()

    def start(self, calls, at=0.0, repeat=False, on_new_thread=False):
        """Starts calls at a time of the monotonic clock. With `repeat` they run in a loop until `stop`."""
        self._running = calls
        self._connection.send((calls, at, repeat, on_new_thread))

    def stop(self):
        self._connection.send(None)

    def is_done(self, seconds):
        return self._connection.poll(seconds)

    def wait(self, seconds=HANG_SECONDS):
        """The `Timed` results of the calls that were started."""
        names = ", ".join(sorted({call.name for call in self._running}))
        if not self.is_done(seconds):
            with open(f"/proc/{self.pid}/wchan") as file:
                raise Finding(f"{names}: hangs", f"no answer within {seconds} s; the process waits in {file.read()}")
        try:
            return self._connection.recv()
        except EOFError:
            raise RuntimeError(f"the agent died during {names}") from None

    def call(self, call):
        self.start([call])
        return self.wait()[0].result

    def kill(self):
        self._connection.close()
        os.kill(self.pid, signal.SIGKILL)

    def reap(self):
        """Waits for the end of a killed agent, unless it is stuck in the kernel."""
        deadline = time.monotonic() + HANG_SECONDS
        while os.waitpid(self.pid, os.WNOHANG) == (0, 0) and time.monotonic() < deadline:
            time.sleep(0.001)


def _serve(connection, root, process_class, handles):
    os.closerange(3, connection.fileno())
    os.closerange(connection.fileno() + 1, 4096)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    process = process_class(os.open("/proc", os.O_PATH), handles)
    os.chroot(root)
    os.chdir("/")
    os.setgroups([])
    while True:
        calls, at, repeat, on_new_thread = connection.recv()
        if on_new_thread:
            with ThreadPoolExecutor(1) as pool:
                results = pool.submit(_run_at, process, calls, at).result()
        else:
            results = _run_at(process, calls, at)
        if repeat:
            while not connection.poll():
                results += [_run(process, call) for call in calls]
            connection.recv()
        connection.send(results)


def _run_at(process, calls, at):
    time.sleep(max(0, at - time.monotonic()))
    return [_run(process, call) for call in calls]


def _run(process, call):
    arguments = dict(call.arguments)
    user, group, groups = USERS[arguments.pop("user", 0)]
    os.umask(arguments.pop("umask", 0o022))
    if user:
        os.setgroups(groups)
        os.setegid(group)
        os.seteuid(user)
    began = time.monotonic()
    try:
        with signals.arriving(arguments.pop("signal", None)):
            result = getattr(process, call.name)(**arguments)
    except OSError as error:
        result = Errno.of(error)
    ended = time.monotonic()
    if user:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups([])
    return Timed(result, began, ended)


class Agents:
    """The agents of one side of the comparison, by process name. Each starts at its first use."""

    def __init__(self, root_of, process_class, is_contained=lambda _: False):
        self._is_contained = is_contained
        self._root_of = root_of
        self._process_class = process_class
        self._handles = Handles()
        self._agents = {}

    def __getitem__(self, process):
        if process not in self._agents:
            with linux.new_namespace("pid") if self._is_contained(process[0]) else contextlib.nullcontext():
                self._agents[process] = Agent(self._root_of(process[0]), self._process_class, self._handles)
        return self._agents[process]

    def call(self, call):
        return self[call.process].call(call)

    def processes(self, host=None):
        return sorted(process for process in self._agents if host in (None, process[0]))

    def end(self, host=None):
        ended = [self._agents.pop(process) for process in self.processes(host)]
        for agent in ended:
            agent.kill()
        for agent in ended:
            agent.reap()
