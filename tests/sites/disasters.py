"""The faults that one site suffers, and the operator's own step after each. The shared check does the rest."""

import copy
from dataclasses import dataclass
from pathlib import Path

from operators.finding import Finding, attempts


@dataclass
class MetadataBackup:
    file: Path
    contents: dict
    snapshots: dict
    disks_lost: int


class Disasters:
    def __init__(self, processes, volume, random):
        self._processes = processes
        self._volume = volume
        self._cluster = volume.cluster
        self._random = random
        self._backups = []
        self.disks_lost = 0

    def back_up_metadata(self):
        file = self._processes.new_path("metadata")
        self._cluster.must("metadata", "backup", file)
        self._cluster.must("metadata", "verify", file)
        contents, snapshots = copy.deepcopy((self._volume.contents, self._volume.snapshots))
        self._backups.append(MetadataBackup(file, contents, snapshots, self.disks_lost))

    def renew_metadata_backups(self):
        """Discards the backups from before a change of the servers, or of the volume's role."""
        self._backups.clear()
        self.back_up_metadata()

    def _any_node(self):
        return self._random.choice(self._cluster.running("storage"))

    def _take_down(self, server):
        self._cluster.wait_for(self.are_nodes_up, "a node that runs does not join")
        self._cluster.stop(server)

        def is_reported(status):
            return not status["healthy"] and any(finding["code"].endswith("_down") for finding in status["findings"])

        self._cluster.wait_for(is_reported, "status does not report a lost server")

    def _destroy_node(self, node):
        self._take_down(node)
        self.forget_disk(node)
        self._cluster.destroy(node)

    def forget_disk(self, node):
        """Tells the check that what a stopped node's disk holds is about to be gone."""
        self._volume.check.lose_disk(self._cluster.disk(node))
        self.disks_lost += 1

    def lose_disk(self):
        node = self._any_node()
        self._destroy_node(node)
        self._cluster.start_with_new_disk(node)

    def lose_node(self):
        """Loses the newest node, which may be a whole pool."""
        self._destroy_node(self._cluster.running("storage")[-1])

    def lose_empty_shard(self):
        self._take_down("metadata-2")
        self._cluster.destroy("metadata-2")

    def move_disk(self):
        """A node's disk gets another path, and is perhaps in a machine with another address."""
        node = self._any_node()
        self._take_down(node)
        self._cluster.move_disk(node)
        if self._random.random() < 0.7:
            self._cluster.renumber(node)
        self._cluster.start(node)

    def lose_node_for_a_while(self):
        """A node seems dead. The operator gives up its data, and may also replace it. Returns how to bring it back."""
        nodes = self._cluster.nodes_of_default_pool()
        # The cluster gives a node's groups to others by itself only while most nodes run.
        node, is_replaced = nodes[0], self._random.random() < 0.4 or len(nodes) < 3
        self._take_down(node)
        ticket = self._volume.check.lose_disk(self._cluster.disk(node))
        if is_replaced:
            self._cluster.written_off.add(node)

        def bring_back():
            self._processes.note(f"{node} returns")
            self._volume.check.regain_disk(ticket)
            if is_replaced:
                self._cluster.loose_disks.append(self._cluster.disk(node))
            else:
                self._cluster.start(node)
                self._cluster.wait_for(self.are_nodes_up, "a node that returns does not join")

        return bring_back

    def are_nodes_up(self, status):
        return sum(node["state"] == "up" for node in status["storage"]) == len(self._cluster.running("storage"))

    def restore_metadata(self, is_in_trouble):
        """Loses the metadata servers, perhaps after the removal of a file, and perhaps while a node is off.

        Restores any backup, which is often not the newest.
        """
        self._cluster.wait_for(self.are_nodes_up, "a node that runs does not join")
        backup = self._random.choice(self._backups)
        unchanged = [name for name, kept in backup.contents.items() if kept and self._volume.contents.get(name) == kept]
        if self._random.random() < 0.6 and unchanged and not is_in_trouble:
            self._volume.remove(unchanged[0])
        self.restore(backup, [self._any_node()] if self._random.random() < 0.4 else [])

    def restore(self, backup, absent):
        """Replaces the metadata servers with this backup, while the `absent` nodes are off."""
        servers = self._cluster.running("metadata")
        for node in absent:
            self._cluster.stop(node)
        for server in servers:
            self._cluster.destroy(server)
        options = [f"--config={self._cluster.configuration(server)}" for server in servers]
        options += [f"--without-storage={node.split('-')[1]}" for node in absent]
        answer = self._cluster.run("metadata", "restore", backup.file, *options)
        if not answer and "--accept-unknown" in answer.errors:
            answer = self._cluster.run("metadata", "restore", backup.file, *options, "--accept-unknown")
        if not answer:
            raise Finding("a metadata backup that verifies does not restore", answer)
        for server in servers:
            self._cluster.start(server)
        if not any(self._cluster.run("ca", "import") for _ in attempts()):
            raise Finding("a restored metadata server does not serve")
        for node in absent:
            self._cluster.start(node)
        self._cluster.wait_for(self.are_nodes_up, "a node does not join the restored cluster")
        if absent and backup.disks_lost < self.disks_lost:
            self._volume.check.recall_lost_disk()
        self._volume.go_back_to(backup.contents, backup.snapshots)
