"""The losses that one site suffers, and the manual's steps after each."""

import copy
from dataclasses import dataclass
from pathlib import Path

import advice
from finding import Finding, attempts
from versions import LOST
from volume import expect


@dataclass
class MetadataBackup:
    file: Path
    contents: dict
    snapshots: dict


class Disasters:
    def __init__(self, processes, volume, random):
        self._processes = processes
        self._volume = volume
        self._cluster = volume.cluster
        self._random = random
        self._backups = []

    def back_up_metadata(self):
        file = self._processes.new_path("metadata")
        self._cluster.must("metadata", "backup", file)
        self._cluster.must("metadata", "verify", file)
        self._backups.append(MetadataBackup(file, *copy.deepcopy((self._volume.contents, self._volume.snapshots))))

    def renew_metadata_backups(self):
        """Discards the backups from before a change of the servers, or of the volume's role."""
        self._backups.clear()
        self.back_up_metadata()

    def lose_disk(self):
        node = self._random.choice(self._cluster.running("storage"))
        self._destroy(node)
        self._cluster.start_with_new_disk(node)
        advice.repair(self._cluster, "a disk")

    def lose_node(self):
        """Loses the newest node, which may be a whole pool."""
        self._destroy(self._cluster.running("storage")[-1])
        advice.repair(self._cluster, "a node")

    def lose_empty_shard(self):
        self._destroy("metadata-2")
        advice.repair(self._cluster, "an empty shard")

    def _destroy(self, server):
        self._cluster.destroy(server)

        def is_reported(status):
            return not status["healthy"] and any(finding["code"].endswith("_down") for finding in status["findings"])

        advice.wait_for(self._cluster, is_reported, "status does not report a lost server")

    def restore_metadata(self):
        """Loses the metadata servers and restores any backup, which is often not the newest. Returns it."""
        backup = self._random.choice(self._backups)
        servers = self._cluster.running("metadata")
        for server in servers:
            self._cluster.destroy(server)
        configurations = [f"--config={self._cluster.configuration(server)}" for server in servers]
        answer = self._cluster.run("metadata", "restore", backup.file, *configurations)
        if not answer and "--accept-unknown" in answer.errors:
            answer = self._cluster.run("metadata", "restore", backup.file, *configurations, "--accept-unknown")
        if not answer:
            raise Finding("a metadata backup that verifies does not restore", str(answer))
        for server in servers:
            self._cluster.start(server)
        if not any(self._cluster.run("ca", "import") for _ in attempts()):
            raise Finding("a restored metadata server does not serve")
        advice.repair(self._cluster, "the metadata")
        return backup

    def check_restored_volume(self, backup):
        """The names are the backup's. Files and snapshots that have not changed since then are intact."""
        volume = self._volume
        found = volume.read()
        expect(sorted(found), sorted(backup.contents), "a metadata restore does not bring back the names")
        for name, version in backup.contents.items():
            if version is not LOST and volume.contents.get(name) == version:
                expect(found[name], version, "a metadata restore loses an unchanged file")
        volume.contents = found
        volume.snapshots = {name: kept for name, kept in volume.snapshots.items() if backup.snapshots.get(name) == kept}
        listed = {f"{each['volume']}@{each['name']}" for each in self._cluster.ask("snapshot", "list", "--quick").json}
        expect(volume.snapshots.keys() - listed, set(), "a metadata restore loses a snapshot")
        volume.check("a metadata restore changes a file")
