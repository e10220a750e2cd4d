"""Runs in the guest of old_kernel.sh: starts a one-replica cluster, and runs the checks on one mount and on two.
The tester of tests/oracle then runs some programs.

Usage: old_kernel_guest.py FOLDER
"""

import os
import subprocess
import sys

import old_kernel_turns
import permissions
import two_hosts


def start(*arguments):
    process = subprocess.Popen(["holdfast", *arguments], stdout=subprocess.PIPE, env=os.environ | {"HOLDFAST_LOG": "warn"})
    assert process.stdout.readline().startswith(b"ready"), arguments


def main(top):
    data, first, second = (f"{top}/{name}" for name in ("data", "first", "second"))
    os.mkdir(second)
    start("up", "--data", data, "--mount", first, "--metadata", "1", "--storage", "1", "--replicas", "1")
    failed = permissions.check_all(first)
    failed += two_hosts.check_all(first, second, lambda: start("mount", "--cluster", f"{data}/cluster.toml", "main", second))
    failed += permissions.check_all(first)
    failed += old_kernel_turns.check_all(first, second)
    tester = [sys.executable, "/oracle", "--binary=/bin/holdfast", "--seed=1", "--programs=12", "--shrink-seconds=0"]
    # The guest has no modules for links, and a cut does not depend on the kernel.
    # Two more features need `O_TMPFILE` and `FALLOC_FL_ZERO_RANGE`.
    tester.append("--without=cuts" if permissions.HAS_TMPFILE else "--without=cuts,descriptors,sizes")
    failed += subprocess.run([*tester, "--verbose", "--keep-going", f"--out={top}/findings"], check=False).returncode != 0
    print(f"Linux {os.uname().release}: {failed} checks failed")


if __name__ == "__main__":
    main(sys.argv[1])
