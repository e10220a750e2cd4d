"""Runs seeded programs through real mounts of one volume and on ext4, and reports where they differ.

Needs root. Exits with 1 after a finding, and with 2 if it cannot run. docs/design/testing.md describes it.
"""

import argparse
import contextlib
import functools
import itertools
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import defaultdict
from pathlib import Path

import linux
import program
import ring
import watches
from cluster import Cluster
from draw import FEATURES
from generate import CALLERS, EVENTS, Limits, generate
from reference import Ext4
from results import Finding
from runner import Runner
from shrink import shrink
from watch_cases import CASES


def features(text):
    known = {name: [name] for name in FEATURES | EVENTS | CALLERS} | {"calls": FEATURES, "events": EVENTS}
    for name in text.split(","):
        if name not in known:
            raise argparse.ArgumentTypeError(f"no feature {name!r}; there are: {', '.join(known)}")
    return tuple(feature for name in text.split(",") for feature in known[name])


def parse_arguments():
    parser = argparse.ArgumentParser(prog="cargo xtask oracle", description=__doc__)
    add = parser.add_argument
    add("--binary", type=Path, required=True, help="the holdfast program to test")
    add(
        "--seed",
        type=int,
        default=time.time_ns() // 1000 % 10**9,
        help="the first program's seed (default: a fresh one)",
    )
    add("--programs", type=int, help="stop after this many programs")
    add("--minutes", type=float, help="start no program after this long (default: 1, unless --programs is given)")
    add("--replay", type=Path, metavar="FILE", help="run this program instead, --programs times (default: once)")
    add("--keep-going", action="store_true", help="go on after a finding, and group the findings by signature")
    add(
        "--shrink-seconds",
        type=float,
        default=120,
        metavar="S",
        help="the time for shrinking each finding (default: 120)",
    )
    add(
        "--out",
        type=Path,
        default=Path("target/oracle"),
        metavar="DIRECTORY",
        help="where failing programs and logs go",
    )
    feature_list = {"type": features, "action": "extend", "default": [], "metavar": "FEATURE,..."}
    add("--with", dest="required", **feature_list, help="features of every program")
    add("--without", dest="excluded", **feature_list, help="features to leave out")
    add("--hosts", type=int, choices=(1, 2, 3), help="the number of hosts in every program")
    add("--options", help="the options of every mount")
    add("--steps", type=int, help="the length of every program")
    add("--scale", type=int, metavar="BYTES", help="the usual bound of offsets and lengths in every program")
    add("--watches", action="store_true", help="compare the inotify events of the option notify instead")
    add("--verbose", action="store_true", help="print a line for each program")
    arguments = parser.parse_args()
    if arguments.minutes is None and arguments.programs is None:
        arguments.programs, arguments.minutes = (1, None) if arguments.replay else (None, 1)
    return arguments


@contextlib.contextmanager
def workspace():
    """A temporary directory, in a mount namespace that ends with this process."""
    linux.enter_private_mount_namespace()
    # This namespace's copies of other mounts would keep their processes from ending.
    for line in reversed(Path("/proc/self/mounts").read_text(errors="replace").splitlines()):
        _, point, kind, *_ = line.split()
        if kind.endswith(".holdfast"):
            with contextlib.suppress(OSError):
                linux.detach(point)
    directory = tempfile.mkdtemp(prefix="holdfast-oracle-", dir=os.environ.get("HOLDFAST_TEST_DATA"))
    linux.share_mounts_below(directory)
    try:
        yield Path(directory)
    finally:
        linux.detach(directory)
        shutil.rmtree(directory, ignore_errors=True)


def report(runner, name, steps, finding, directory, arguments):
    """Shrinks a failing program, and saves it with the logs of its first run."""
    arguments.out.mkdir(parents=True, exist_ok=True)
    logs = (f"==== {log.name}\n".encode() + log.read_bytes()[-100_000:] for log in sorted(directory.glob("*.log")))
    (arguments.out / f"{name}.log").write_bytes(b"".join(logs))
    steps, finding = shrink(runner, steps, finding, arguments.shrink_seconds)
    file = arguments.out / f"{name}.program"
    text = "".join(f"# {line}\n" for line in str(finding).splitlines()) + program.to_text(steps)
    file.write_text(text)
    print(text if len(steps) <= 30 else f"# {finding}\n# {len(steps)} steps\n", end="")
    print(f"To repeat it: cargo xtask oracle --replay {file}\n")


def search(runner, ext4, directory, arguments):
    """Returns whether every program passed."""
    limits = Limits(arguments.hosts, arguments.options, arguments.steps, arguments.required, arguments.excluded, arguments.scale)
    names_by_signature = defaultdict(list)
    seconds, count = 0, 0
    for seed in itertools.islice(itertools.count(arguments.seed), arguments.programs):
        if arguments.minutes is not None and seconds >= arguments.minutes * 60:
            break
        began = time.monotonic()
        if arguments.replay:
            name, steps = f"{arguments.replay.stem}-again", program.from_text(arguments.replay.read_text())
        else:
            name, steps = f"seed-{seed}", generate(seed, ext4, limits)
        finding = runner.run(steps)
        seconds += time.monotonic() - began
        count += 1
        if arguments.verbose:
            print(f"{name}: {len(steps)} steps, {time.monotonic() - began:.1f} s, {finding or 'passed'}")
        if finding is None:
            continue
        names_by_signature[finding.signature].append(name)
        if len(names_by_signature[finding.signature]) == 1:
            print(f"FOUND by {name} after {seconds:.0f} s: {finding.signature}")
            report(runner, name, steps, finding, directory, arguments)
        if not arguments.keep_going:
            break
    for signature, names in sorted(names_by_signature.items()):
        print(f"{len(names):4} x {signature} ({', '.join(names[:4])})")
    source = f"of {arguments.replay}" if arguments.replay else f"from seed {arguments.seed}"
    extent = f"{runner.calls_compared} calls and {runner.resumes} resumed mounts in {seconds:.0f} s"
    print(f"{count} programs {source}, {extent}: {len(names_by_signature)} findings")
    return not names_by_signature


def search_watches(cluster, ext4, arguments):
    """Runs the fixed cases of the option notify, and then its programs. Returns whether all passed."""
    deadline = time.monotonic() + (arguments.minutes or float("inf")) * 60
    seeds = itertools.islice(itertools.count(arguments.seed), arguments.programs)
    cases = ((case.__name__, functools.partial(case, cluster)) for case in CASES)
    programs = ((f"seed-{seed}", functools.partial(watches.compare, seed, cluster, ext4)) for seed in seeds)
    count = findings = 0
    for name, run in itertools.chain(cases, itertools.takewhile(lambda _: time.monotonic() < deadline, programs)):
        count += 1
        if arguments.verbose:
            print(name)
        try:
            run()
        except Finding as finding:
            findings += 1
            logs = (log.read_text(errors="replace")[-2000:] for log in sorted(cluster.directory.glob("mount-*.log")))
            print(f"FOUND by {name}: {finding}", *logs, sep="\n")
            if not arguments.keep_going:
                break
    print(f"{count} cases and programs with watches from seed {arguments.seed}: {findings} findings")
    return not findings


def main():
    arguments = parse_arguments()
    if os.geteuid() != 0:
        raise PermissionError("the tester mounts file systems and acts as several users; run it as root")
    sys.stdout.reconfigure(line_buffering=True, errors="backslashreplace")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if "rings" not in arguments.excluded and not ring.is_available():
        print("This process may not use io_uring, so the programs are --without=rings.")
        arguments.excluded = [*arguments.excluded, "rings"]
        arguments.required = [name for name in arguments.required if name != "rings"]
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    with (
        workspace() as directory,
        contextlib.closing(Ext4(directory)) as ext4,
        contextlib.closing(Cluster(arguments.binary.resolve(), directory)) as cluster,
    ):
        if arguments.watches:
            return search_watches(cluster, ext4, arguments)
        return search(Runner(cluster, ext4), ext4, directory, arguments)


if __name__ == "__main__":
    try:
        sys.exit(0 if main() else 1)
    except KeyboardInterrupt:
        sys.exit(2)
    except Exception:  # noqa: BLE001
        traceback.print_exc()
        sys.exit(2)
