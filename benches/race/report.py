#!/usr/bin/env python3
"""report - the tables of a race, in Markdown: speed, ratio to the best peer, CPU time and memory.

It reads fsbench's SYSTEM.json, and SYSTEM.footprint beside it, which holds a line from usage.py for each moment.
"""

import argparse
import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

PEERS = {"gluster": "GlusterFS", "moosefs": "MooseFS", "ceph": "CephFS", "seaweedfs": "SeaweedFS", "juicefs": "JuiceFS"}
# As the race sets them up, these peers acknowledge an fsync without syncing their disks.
UNSYNCED = ("seaweedfs", "juicefs")
TITLES = {**PEERS, "disk": "local disk"}
# Each system with the one that it differs from in a single respect. So does every system from its `-before`.
VARIANTS = (
    ("storage-host", "one-mount"),
    ("snapshots", "one-mount"),
    ("two-hosts", "one-mount"),
    ("one-mount", "disk"),
    ("two-hosts", "disk"),
)
MISSING = "–"
FAIRNESS = ("_least_share", "_worst_p99")

# A table's column: its heading, and its cell for each row that has one.
Column = tuple[str, dict[str, str]]


@dataclass(frozen=True)
class Figure:
    value: float
    unit: str
    lower_is_better: bool
    is_short_of_repeats: bool
    # A later repeat of its workload failed.
    has_failed: bool

    def times_better_than(self, other: "Figure") -> float:
        mine, theirs = max(self.value, 1e-9), max(other.value, 1e-9)
        return theirs / mine if self.lower_is_better else mine / theirs


@dataclass(frozen=True)
class System:
    title: str
    label: str
    machine: str
    speed: dict[str, Figure]
    fairness: dict[str, Figure]
    cpu: dict[str, Figure]
    footprint: dict[str, float]
    errors: dict[str, str]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("results", nargs="+", type=Path, metavar="SYSTEM.json")
    paths = parser.parse_args().results
    try:
        systems = {path.stem: load(path) for path in paths}
    except (OSError, ValueError, KeyError) as error:
        parser.error(f"cannot read the results: {error!r}. Give the SYSTEM.json files that race.sh wrote")
    if len(systems) < len(paths):
        parser.error("two results have the same file name. Give each system once")

    print(*dict.fromkeys(system.machine for system in systems.values()), sep="\n", end="\n\n")
    for system in systems.values():
        print(f"* {system.title}: `{system.label or 'no options'}`")
        for workload, message in system.errors.items():
            print(f"  * `{workload}` failed: {' '.join(message.split())}")
    print("\nA figure with † has fewer repeats than were asked for. One with ✗ failed in some repeat, and has no ratio.")
    print("Ratios above 1 are better.")
    speed(systems)
    labels = workloads(system.fairness for system in systems.values())
    table("Fairness between hosts", labels, [values(system.title, system.fairness) for system in systems.values()])
    cpu(systems)
    columns = [(system.title, {row: show(v) for row, v in system.footprint.items()}) for system in systems.values()]
    table("Footprint", [("measure", {row: row for _, cells in columns for row in cells})], columns)


def load(path: Path) -> System:
    document = json.loads(path.read_text())
    repeats = document["config"]["repeats"]

    def figures(section: str) -> dict[str, Figure]:
        return {
            name: Figure(
                value=row["value"],
                unit=row["unit"],
                lower_is_better=row["better"] == "lower",
                is_short_of_repeats=len(row["samples"]) < repeats,
                has_failed=row.get("workload", name) in document["errors"],
            )
            for name, row in document[section].items()
        }

    results = figures("results")
    footprint: dict[str, float] = {}
    # The row of eight hosts has the memory of eight mounts.
    for key, measure in (("resident_mib", "RSS"), ("proportional_mib", "PSS")):
        if sizes := [mib for row, mib in document.get(key, {}).items() if row != "eight_create"]:
            footprint[f"highest at the end of a row: all processes, MiB {measure}"] = max(sizes)
    if (lines := path.with_suffix(".footprint")).exists():
        for line in lines.read_text().splitlines():
            for moment, values in json.loads(line).items():
                footprint |= {f"{moment}: {name}": value for name, value in values.items()}
    return System(
        title=TITLES.get(path.stem, path.stem),
        label=document["label"],
        machine="{cpu}, {cpus} cores, {ram_gib} GiB, Linux {kernel}.".format_map(document["facts"]),
        speed={row: figure for row, figure in results.items() if not row.endswith(("_p50", "_p99", *FAIRNESS))},
        fairness={row: figure for row, figure in results.items() if row.endswith(FAIRNESS)},
        cpu=figures("cpu"),
        footprint=footprint,
        errors=document["errors"],
    )


def speed(systems: dict[str, System]) -> None:
    labels = workloads(system.speed for system in systems.values())
    table("Speed", labels, [values(system.title, system.speed) for system in systems.values()])

    against("Speed against the best peer", labels[0], systems, set(PEERS))
    if any(name in systems for name in UNSYNCED):
        against("Speed against the best peer that syncs", labels[0], systems, set(PEERS) - set(UNSYNCED))

    columns = [ratios(title, one.speed, other.speed) for title, one, other in pairs(systems, VARIANTS)]
    table("Speed against other builds and setups", labels[:1], columns)


def against(title: str, rows: Column, systems: dict[str, System], peers: set[str]) -> None:
    best: dict[str, Figure] = {}
    winners: dict[str, str] = {}
    for peer in (system for name, system in systems.items() if name in peers):
        for row, figure in correct(peer.speed).items():
            if row not in best or figure.times_better_than(best[row]) > 1:
                best[row], winners[row] = figure, peer.title
    # The times of tenfold are for ten times the work.
    ours = [system for name, system in systems.items() if name not in TITLES and not name.startswith("tenfold")]
    columns = [ratios(system.title, system.speed, best) for system in ours]
    table(title, [rows, ("best peer", winners)], columns)


def cpu(systems: dict[str, System]) -> None:
    columns = [values(system.title, system.cpu) for system in systems.values()]
    columns += [ratios(title, one.cpu, other.cpu) for title, one, other in pairs(systems, [("tenfold", "one-mount")])]
    table("CPU time of servers and mounts", workloads(system.cpu for system in systems.values()), columns)


def pairs(systems: dict[str, System], variants: Iterable[tuple[str, str]]) -> list[tuple[str, System, System]]:
    """The builds and the variants of which both sides were measured, each with a heading."""
    names = [*((name, f"{name}-before") for name in systems), *variants]
    found = [(systems[one], systems[other]) for one, other in names if one in systems and other in systems]
    return [(f"{one.title} against {other.title}", one, other) for one, other in found]


def workloads(sections: Iterable[dict[str, Figure]]) -> list[Column]:
    units = {row: figure.unit for section in sections for row, figure in section.items()}
    return [("workload", {row: f"`{row}`" for row in units}), ("unit", units)]


def values(title: str, figures: dict[str, Figure]) -> Column:
    return title, {row: show(figure.value) + mark(figure) for row, figure in figures.items()}


def mark(figure: Figure) -> str:
    if figure.has_failed:
        return "✗"
    return "†" if figure.is_short_of_repeats else ""


def correct(figures: dict[str, Figure]) -> dict[str, Figure]:
    return {row: figure for row, figure in figures.items() if not figure.has_failed}


def ratios(title: str, mine: dict[str, Figure], theirs: dict[str, Figure]) -> Column:
    mine, theirs = correct(mine), correct(theirs)
    return title, {row: show(figure.times_better_than(theirs[row])) for row, figure in mine.items() if row in theirs}


def show(value: float) -> str:
    return f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


def table(title: str, labels: Sequence[Column], figures: Sequence[Column]) -> None:
    """Prints the rows of the first label. Leaves out each row and column that has no figure."""
    figures = [column for column in figures if column[1]]
    if not figures:
        return
    columns = [*labels, *figures]
    rows = [row for row in labels[0][1] if any(row in cells for _, cells in figures)]
    lines = [
        [heading for heading, _ in columns],
        ["---"] * len(labels) + ["---:"] * len(figures),
        *([cells.get(row, MISSING) for _, cells in columns] for row in rows),
    ]
    print(f"\n### {title}\n")
    for line in lines:
        print(f"| {' | '.join(line)} |")


if __name__ == "__main__":
    main()
