"""The operator of two sites, who draws each next step from the seed.

One site serves the volume `db`, and the other has its standby. A third cluster may back up an unrelated `db` to the same
repository. Each seed uses only some kinds of step, so that it repeats those and combines them in many orders.
"""

import re
import time
from random import Random

import advice
from cluster import Cluster
from copies import Copies
from disasters import Disasters
from finding import Finding, attempts
from processes import kill
from versions import LOST, Versions
from volume import Volume, expect

# The routine between two other steps, with the chance of each part.
DAILY_STEPS = {"write": 0.7, "back_up": 0.6, "prune": 0.3, "back_up_metadata": 0.3}
OTHER_STEPS = [
    "snapshot",
    "remove_a_backup",
    "restore_a_backup",
    "switch_schedule",
    "decide",
    "fail_over",
    "back_up_namesake",
    "move",
    "lose_disk",
    "lose_node",
    "lose_shard",
    "lose_metadata",
]

# The commands with which an operator accepts a break in the volume's history.
_DECISIONS = re.compile(r"holdfast admin ((?:standby|backup) accept [^`,;]*?)(?:[`,;]|\. |\.?$)")

_SCHEDULE_SECONDS = 3


class Story:
    def __init__(self, processes, seed, kinds):
        self._processes = processes
        self._random = Random(seed)
        self._kinds = kinds or self._random.sample(OTHER_STEPS, self._random.randint(3, 5))
        self._versions = Versions()
        self._source, self._standby = (self._site(name) for name in ("one", "two"))
        self._namesake = None
        self._disasters = {site: Disasters(processes, site, self._random) for site in (self._source, self._standby)}
        self._copies = Copies(processes, self._versions, [site.cluster for site in self._disasters])
        self._repository = self._copies.repository
        self._is_scheduled = False
        self._uses_second_shard = set()
        # Whether a fault has given the standby a reason to wait for the operator.
        self._may_be_broken = False
        self._names = 0

    def _site(self, name):
        return Volume(Cluster(self._processes, name, self._random.choice([1, 1, 2])), self._versions, "production")

    def run(self, steps):
        self._processes.note(f"kinds of step: {','.join(self._kinds)}")
        self._set_up()
        drawn = []
        for _ in range(steps):
            drawn += [step for step, chance in DAILY_STEPS.items() if self._random.random() < chance]
            drawn.append(self._random.choice(self._kinds))
        # Whatever has happened, retention must spare the last copies, and the operator must get a current standby.
        for step in [*drawn, "write", "back_up", "prune", "decide"]:
            self._processes.note(f"---- {step}")
            getattr(self, step)()
            self._copies.check()
        self._copies.check_afresh()
        self._source.check("a volume has changed by itself")

    def _set_up(self):
        for site in self._disasters:
            advice.wait_until_healthy(site.cluster)
        self._source.cluster.must("volume", "create", "db")
        self.write()
        if self._random.random() < 0.5:
            self.snapshot()
        self._source.cluster.must("backup", "create", "db", self._repository)
        self._follow()
        self._standby.cluster.must("standby", "wait", "db")
        for site, disasters in self._disasters.items():
            may_serve = site is self._source or "fail_over" in self._kinds
            if may_serve and "move" in self._kinds:
                site.cluster.add_pool("other")
            if may_serve and "lose_shard" in self._kinds:
                site.cluster.add_second_shard()
            advice.wait_until_healthy(site.cluster)
            disasters.back_up_metadata()
        self._copies.check()

    def _follow(self, *options):
        return self._standby.cluster.must("standby", "create", "db", "--from", self._repository, "--every=1s", *options)

    def _new_name(self, stem):
        self._names += 1
        return f"{stem}-{self._names}"

    def _any_site(self):
        return self._random.choice([self._source, self._source, self._standby])

    def write(self):
        self._source.write(self._random)
        self._processes.note(f"{self._source.cluster.name} has {self._source.contents}")

    def snapshot(self):
        name = self._new_name("kept")
        self._source.cluster.must("snapshot", "create", "db", name)
        self._source.snapshots[f"db@{name}"] = dict(self._source.contents)

    def back_up_metadata(self):
        for disasters in self._disasters.values():
            disasters.back_up_metadata()

    def back_up(self):
        """Returns whether the standby now has the source's contents."""
        cluster, contents = self._source.cluster, self._source.contents
        if LOST in contents.values():
            if cluster.run("backup", "create", "db", self._repository):
                raise Finding("a backup of lost files is called complete")
            return False
        made = cluster.must("backup", "create", "db", self._repository).json
        expect(self._copies.of_backup(made["id"]), contents, "a backup differs from its volume")
        newest = self._copies.extract(cluster, "a complete backup", "backup", self._repository, "db")
        expect(newest, contents, "the newest backup is not the last one made")
        return self._standby_catches_up()

    def _standby_catches_up(self):
        cluster = self._standby.cluster
        for _ in attempts():
            if cluster.run("standby", "wait", "db"):
                expect(self._standby.read(), self._source.contents, "a standby that has caught up differs")
                return True
            if self._may_be_broken and advice.commands(cluster.status(), _DECISIONS):
                return False
        raise Finding("a standby does not follow, and status names no decision", f"{cluster.standby()}")

    def decide(self):
        """Chooses the source's present branch wherever status asks."""
        if LOST in self._source.contents.values():
            self.write()
        self.back_up()
        self._copies.give_up_all_but(self._source.contents)
        for site in self._disasters:
            for command in advice.commands(site.cluster.status(), _DECISIONS):
                site.cluster.must(*command)
        self._may_be_broken = False
        self._standby_catches_up()

    def prune(self):
        self._any_site().cluster.run("backup", "prune", self._repository, "--keep-last", self._random.choice([1, 1, 2]))

    def remove_a_backup(self):
        if backups := self._copies.backups():
            backup = self._random.choice(backups)
            self._source.cluster.run("backup", "prune", self._repository, backup)
            self._copies.forget_backup(backup)

    def restore_a_backup(self):
        backups = self._copies.backups()
        if not backups:
            return
        backup, cluster, name = self._random.choice(backups), self._any_site().cluster, self._new_name("restored")
        expected = self._copies.of_backup(backup)
        self._uses_second_shard.add(cluster)
        answer = cluster.run("backup", "restore", self._repository, backup, "--as", name)
        if answer:
            with cluster.mounted(name, "ro") as point:
                expect(self._versions.read(point, "a volume"), expected, "a restored volume differs from its backup")
            cluster.must("volume", "delete", name, "--now")
        elif backup in self._copies.backups():
            raise Finding("a complete backup does not restore", str(answer))

    def switch_schedule(self):
        self._is_scheduled = not self._is_scheduled
        if self._is_scheduled:
            self._source.cluster.must(
                "schedule", "set", "db", f"--backups={_SCHEDULE_SECONDS}s=3", "--to", self._repository
            )
        else:
            # The schedule's retention gets the time to displace all its earlier backups.
            time.sleep(4 * _SCHEDULE_SECONDS)
            self._source.cluster.run("schedule", "clear", "db")

    def back_up_namesake(self):
        if self._namesake is None:
            self._namesake = Volume(Cluster(self._processes, "staging", 1), self._versions, "staging")
            advice.wait_until_healthy(self._namesake.cluster)
            self._namesake.cluster.must("volume", "create", "db")
        self._namesake.write(self._random)
        self._namesake.cluster.must("backup", "create", "db", self._repository)

    def fail_over(self):
        """The manual's drill. The sites change roles."""
        if not self._standby.cluster.run("standby", "promote", "db"):
            return
        self._source, self._standby = self._standby, self._source
        self._source.contents = self._source.read()
        self._is_scheduled = False
        self._follow("--replace")
        self._copies.forget_points_of(self._source.cluster)
        for disasters in self._disasters.values():
            disasters.renew_metadata_backups()

    def move(self):
        """Moves the volume while it is in use. The move may be killed, or meet a loss just before its end."""
        cluster = self._source.cluster
        targets = ["--pool=other", "--pool=other", "--pool=default"]
        if "metadata-2" in cluster.running("metadata"):
            targets += ["--shard=2", "--shard=1"]
            self._uses_second_shard.add(cluster)
        losses = [kind for kind in self._kinds if kind in ("lose_disk", "lose_node")]
        event = self._random.choice([None, None, "kill", *losses])
        with cluster.mounted("db") as point:
            mover, log = cluster.begin("volume", "move", "db", self._random.choice(targets))
            if not any(mover.poll() is not None or "ready to finish" in log.read_text() for _ in attempts()):
                raise Finding("a move does not become ready", log.read_text())
            if self._random.random() < 0.5:
                self._source.change(point, self._random)
            if event == "kill":
                kill(mover)
        if event in losses:
            getattr(self, event)(self._source)
        if not any(mover.poll() is not None for _ in attempts()):
            raise Finding("a move does not end", log.read_text())
        if mover.returncode != 0 and (self._random.random() < 0.5 or not cluster.run("volume", "move", "db")):
            cluster.run("volume", "move", "db", "--cancel")
        self._source.check("a move changes a file")

    def lose_disk(self, site=None):
        site = site or self._any_site()
        self._disasters[site].lose_disk()
        self._after_lost_data(site)

    def lose_node(self, site=None):
        site = site or self._any_site()
        self._disasters[site].lose_node()
        self._after_lost_data(site)
        self._disasters[site].renew_metadata_backups()

    def _after_lost_data(self, site):
        if site is self._source:
            site.learn_losses()
            self._may_be_broken = True
        else:
            site.snapshots.clear()
        self._copies.after_fault_of(site.cluster)

    def lose_shard(self):
        cluster = self._source.cluster
        if cluster in self._uses_second_shard or "metadata-2" not in cluster.running("metadata"):
            self.lose_metadata(self._source)
        else:
            self._disasters[self._source].lose_empty_shard()
            self._disasters[self._source].renew_metadata_backups()

    def lose_metadata(self, site=None):
        site = site or self._any_site()
        backup = self._disasters[site].restore_metadata()
        if site is self._source:
            self._disasters[site].check_restored_volume(backup)
        else:
            self._follow()
        self._may_be_broken = True
        self._copies.after_fault_of(site.cluster)
