"""The copies of the volume in the repository and in standbys, and the versions that they owe.

A version is owed once a complete backup or a standby has held it. From then on a copy must hold it or a descendant,
until the operator gives it up or a fault destroys that copy.
"""

import re
import shutil

from cluster import Cluster
from operators.finding import Finding, attempts
from versions import Version, with_ancestors


def _versions_in(copies):
    return set().union(*map(with_ancestors, copies.values()))


class Copies:
    def __init__(self, processes, versions, clusters):
        self.repository = processes.directory / "repository"
        self._processes = processes
        self._versions = versions
        self._clusters = clusters
        self._contents = {}
        # The copies at the last check, by cluster and name. A backup has no cluster.
        self._seen = {}
        self._given_up = set()
        # The contents of the points by cluster and name. Only a fault can change them.
        self._point_contents = {}
        # The points that each cluster had at its last fault.
        self._exposed = {}

    def backups(self):
        """The ids of the complete backups."""
        listed = self._clusters[0].ask("backup", "list", self.repository)
        if not listed:
            raise Finding("`backup list` fails", str(listed))
        return [backup["id"] for backup in listed.json if not backup["partial"]]

    def extract(self, cluster, what, *source):
        """The contents of a backup or a snapshot, or None if they cannot be read."""
        directory = self._processes.new_path("extracted")
        answer = cluster.ask(source[0], "extract", *source[1:], "/", "--to", directory)
        if not answer:
            self._processes.note(f"cannot extract {source}: {answer}")
            return None
        contents = self._versions.read(directory, what)
        shutil.rmtree(directory)
        return contents

    def of_backup(self, backup):
        """The contents of a complete backup, or None if it has been pruned."""
        if backup not in self._contents:
            contents = self.extract(self._clusters[0], "a complete backup", "backup", self.repository, backup)
            if contents is None and backup in self.backups():
                raise Finding("a complete backup cannot be read", backup)
            self._processes.note(f"backup {backup} has {contents}")
            self._contents[backup] = contents
        return self._contents[backup]

    def _points(self, cluster):
        snapshots = cluster.ask("snapshot", "list", "--quick").json
        live = (f"{each['volume']}@{each['name']}" for each in snapshots if not each["volume_deleted"])
        return [name for name in live if re.fullmatch(r"db@(before-)?standby-\d+", name)]

    def _of_point(self, cluster: Cluster, point: str) -> dict[str, Version | None] | None:
        """The contents of a point, or None if its standby has removed it."""
        if (cluster, point) not in self._point_contents:
            contents = self.extract(cluster, "a standby", "snapshot", point)
            if contents is None:
                try:
                    contents = self._of_damaged_point(cluster, point)
                except Finding:
                    if point in self._points(cluster):
                        raise
            self._point_contents[cluster, point] = contents
        return self._point_contents[cluster, point]

    def _of_damaged_point(self, cluster: Cluster, point: str) -> dict[str, Version | None]:
        """Only a fault may damage a point, and each of its files is then right or reads as EIO."""
        # A `before-standby` snapshot keeps what the fault has left of the volume.
        if cluster not in self._exposed or not (point in self._exposed[cluster] or "@before-" in point):
            raise Finding("a standby's point cannot be read", point)
        with cluster.mounted(point, "ro") as directory:
            return self._versions.read(directory, "a damaged standby")

    def _read_all(self):
        """The contents of each copy, and whether every listed copy was still there to be read."""
        copies = {(None, backup): self.of_backup(backup) for backup in reversed(self.backups())}
        for cluster in self._clusters:
            for point in self._points(cluster):
                copies[cluster, point] = self._of_point(cluster, point)
        is_settled = None not in copies.values()
        return {place: contents for place, contents in copies.items() if contents}, is_settled

    def check(self):
        for _ in attempts():
            copies, is_settled = self._read_all()
            missing = _versions_in(self._seen) - self._given_up - _versions_in(copies)
            if not missing:
                self._seen = copies
                return
            if is_settled:
                break
        raise Finding("the last copy of a version is gone", f"{missing}")

    def check_afresh(self):
        """Also reads the known copies again, whose data a prune or a purge may have damaged."""
        self._contents.clear()
        self._point_contents.clear()
        self.check()

    def forget_backup(self, backup):
        """The operator has removed it."""
        self._seen.pop((None, backup), None)

    def forget_points_of(self, cluster):
        """A fault may have destroyed them, or the operator has promoted the standby."""
        self._seen = {(owner, name): seen for (owner, name), seen in self._seen.items() if owner is not cluster}

    def replace_cluster(self, old, new):
        self.forget_points_of(old)
        self._clusters = [new if cluster is old else cluster for cluster in self._clusters]

    def after_fault_of(self, cluster: Cluster) -> None:
        """Its present points may be damaged or gone. Its later ones must be whole."""
        self.forget_points_of(cluster)
        self._point_contents.clear()
        self._exposed[cluster] = self._points(cluster)

    def give_up_all_but(self, contents):
        """The operator has chosen the branch that has `contents`."""
        self.check()
        self._given_up = _versions_in(self._seen) - with_ancestors(contents)
