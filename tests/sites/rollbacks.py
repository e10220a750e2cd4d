"""Every disk of one kind goes back to a snapshot. The cluster must notice that, and name a way on that works."""

import copy
import shutil
import subprocess

from disasters import MetadataBackup
from operators.finding import Finding, attempts
from versions import LOST

# A node reports a write in one heartbeat, the leader records it before the next, and the node stores the answer.
_HEARTBEATS = 3


class Rollbacks:
    def __init__(self, processes, volume, disasters, random):
        self._processes = processes
        self._volume = volume
        self._cluster = volume.cluster
        self._disasters = disasters
        self._random = random

    def of_system_disks(self):
        """The names go back in time, as after any restore. Files that have not changed since must be intact."""
        snapshots = self._take_snapshots("metadata")
        contents, volume_snapshots = copy.deepcopy((self._volume.contents, self._volume.snapshots))
        self._volume.write(self._random)
        self._await_witnesses()
        self._put_back(snapshots, "storage")
        self._expect("metadata_rolled_back", "holdfast admin metadata restore")
        file = self._processes.new_path("metadata")
        self._cluster.must("metadata", "backup", file)
        self._disasters.restore(MetadataBackup(file, contents, volume_snapshots, self._disasters.disks_lost), absent=[])

    def of_data_disks(self):
        """Only the newer file is lost. The shared check pastes the command that status names."""
        snapshots = self._take_snapshots("storage")
        older = dict(self._volume.contents)
        newer = self._volume.add_file(self._processes.new_path("file-newer").name)
        self._await_witnesses()
        self._put_back(snapshots, "metadata")
        self._expect("groups_need_recovery", "holdfast admin storage recover --accept-data-loss")
        self._volume.verify()
        if self._volume.contents != {**older, newer: LOST}:
            raise Finding("a rollback of the data disks loses other files than the newer one", self._volume.contents)

    def _take_snapshots(self, role):
        # The witnesses need feature level 6.
        self._cluster.must("upgrade", "finalize", "--yes")
        servers = self._cluster.running(role)
        snapshots = {server: self._processes.new_path("snapshot") for server in servers}
        with self._cluster.frozen(servers):
            for server, snapshot in snapshots.items():
                subprocess.run(["cp", "-a", "--sparse=always", self._cluster.data(server), snapshot], check=True)
        self._cluster.wait_for(self._disasters.are_nodes_up, "a node does not return after a snapshot of the disks")
        self._volume.verify()
        return snapshots

    def _await_witnesses(self):
        """Waits until each side has stored the other's progress. Each mount gives the nodes a new watermark to store."""
        files = [self._cluster.disk(node) / ".watermark" for node in self._cluster.running("storage")]
        for _ in range(_HEARTBEATS):
            before = {file: file.read_bytes() for file in files}
            self._volume.contents_of("db")
            if not any(all(file.read_bytes() != old for file, old in before.items()) for _ in attempts(pause=0.05)):
                raise Finding("a storage node stores no watermark")

    def _put_back(self, snapshots, other_role):
        """The other servers may restart too, so that nobody remembers anything in memory."""
        others = self._cluster.running(other_role) if self._random.random() < 0.5 else []
        for server in [*snapshots, *others]:
            self._cluster.stop(server)
        for server, snapshot in snapshots.items():
            self._processes.note(f"{self._cluster.name} puts {server} back to its snapshot")
            data = self._cluster.data(server)
            if server.startswith("storage"):
                self._disasters.forget_disk(server)
            shutil.rmtree(data)
            snapshot.rename(data)
        for server in [*snapshots, *others]:
            self._cluster.start(server)

    def _expect(self, code, command):
        def names_it(status):
            return any(finding["code"] == code and command in finding["action"] for finding in status["findings"])

        self._cluster.wait_for(names_it, "status does not report a rollback, or names no way on")
