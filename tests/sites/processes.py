"""The product's processes, and a transcript of every command."""

import contextlib
import os
import shutil
import signal
import subprocess
import time

from operators.answer import Answer
from operators.finding import PATIENCE_SECONDS, Finding


def kill(process):
    """Kills a process with its children, as the loss of its host does."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class Processes:
    def __init__(self, binary, directory):
        self.directory = directory
        # What new processes run.
        self.binary = binary
        self._started = []
        self._began = time.monotonic()
        self._paths = 0

    def note(self, text):
        with open(self.directory / "transcript.log", "a") as transcript:
            print(f"[{time.monotonic() - self._began:5.1f}] {text}".replace(f"{self.directory}/", ""), file=transcript)

    def new_path(self, stem):
        self._paths += 1
        return self.directory / f"{stem}-{self._paths}"

    def start(self, arguments, log):
        with open(log, "ab") as output:
            process = subprocess.Popen(
                ["setpriv", "--pdeathsig=KILL", self.binary, *map(str, arguments)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                process_group=0,
            )
        self._started.append(process)
        return process

    def run(self, name, arguments):
        try:
            done = subprocess.run(
                [self.binary, *map(str, arguments)],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                check=False,
                timeout=PATIENCE_SECONDS,
            )
        except subprocess.TimeoutExpired as expired:
            raise Finding(f"`{name}` does not end", f"{arguments}\n{expired.stderr}") from None
        return Answer(done.returncode, done.stdout, done.stderr)

    def save_logs(self, target):
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir(parents=True)
        for log in self.directory.glob("*.log"):
            shutil.copy(log, target)

    def close(self):
        for process in self._started:
            kill(process)
