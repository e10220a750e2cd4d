"""The operator of two sites, who draws each next step from the seed.

One site serves the volume `db`, and the other has its standby. A third cluster may back up an unrelated `db` to the same
repository. Each seed uses only some kinds of step, so that it repeats those and combines them in many orders.
"""

import re
import time
from random import Random

from cluster import Cluster
from copies import Copies
from disasters import Disasters
from filling import Filling
from operators.advice import commands_of
from operators.finding import Finding, attempts
from processes import kill
from rollbacks import Rollbacks
from slips import Slips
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
    "node_returns",
    "move_disk",
    "two_faults",
    "rebuild_source",
    "roll_back_system_disks",
    "roll_back_data_disks",
    "slip",
    "fill_disk",
]

# The commands with which an operator accepts a break in the volume's history.
_ACCEPTS = re.compile(r" (standby|backup) accept ")
# The same for a standby whose source has been replaced.
_FOLLOWS_ANOTHER = re.compile(r" standby create .* --source ")

_SCHEDULE_SECONDS = 3


class Story:
    def __init__(self, processes, seed, kinds):
        self._processes = processes
        self._random = Random(seed)
        self._kinds = kinds or self._random.sample(OTHER_STEPS, self._random.randint(3, 5))
        self._versions = Versions()
        self._source, self._standby = (self._site(name) for name in ("one", "two"))
        self._standby.is_standby = True
        self._namesake = None
        self._disasters = {site: Disasters(processes, site, self._random) for site in (self._source, self._standby)}
        self._copies = Copies(processes, self._versions, [site.cluster for site in self._disasters])
        self._repository = self._copies.repository
        self._is_scheduled = False
        self._uses_second_shard = set()
        # Whether a fault has given the standby a reason to wait for the operator.
        self._may_be_broken = False
        self._names = 0
        # The cluster that has made each backup by a command. The others are a schedule's.
        self._makers = {}

    def _site(self, name):
        nodes = [2, 3, 3] if "node_returns" in self._kinds else [1, 1, 2]
        cluster = Cluster(self._processes, name, self._random.choice(nodes))
        return Volume(self._processes, cluster, self._versions, "production")

    def run(self, steps, binary):
        self._processes.note(f"kinds of step: {','.join(self._kinds)}")
        self._set_up()
        if self._processes.binary != binary:
            self._upgrade(binary)
        drawn = []
        for _ in range(steps):
            drawn += [step for step, chance in DAILY_STEPS.items() if self._random.random() < chance]
            drawn.append(self._random.choice(self._kinds))
        # Whatever has happened, retention must spare the last copies, and the operator must get a current standby.
        for step in [*drawn, "write", "back_up", "prune", "decide"]:
            self._processes.note(f"---- {step}")
            getattr(self, step)()
            self._source.verify()
            self._copies.check()
        self._copies.check_afresh()

    def _set_up(self):
        for site in self._disasters:
            site.cluster.wait_until_healthy()
        self._source.cluster.must("volume", "create", "db")
        self.write()
        if self._random.random() < 0.5:
            self.snapshot()
        self._create_backup(self._source.cluster)
        self._follow()
        self._standby.cluster.must("standby", "wait", "db")
        for site in self._disasters:
            self._equip(site)
        self._copies.check()

    def _equip(self, site):
        may_serve = site is self._source or "fail_over" in self._kinds
        if may_serve and "move" in self._kinds:
            site.cluster.add_pool("other")
        if may_serve and "lose_shard" in self._kinds:
            site.cluster.add_second_shard()
        site.cluster.wait_until_healthy()
        self._disasters[site].back_up_metadata()

    def _upgrade(self, binary):
        """Restarts both sites with another program, and does not finalize."""
        self._processes.note(f"---- upgrade to {binary}")
        self._processes.binary = binary
        for site in self._disasters:
            site.cluster.restart_all()
        for site in self._disasters:
            site.cluster.wait_until_healthy()

    def _create_backup(self, cluster):
        backup = cluster.must("backup", "create", "db", self._repository).json["id"]
        self._makers[backup] = cluster
        return backup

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
        expect(self._copies.of_backup(self._create_backup(cluster)), contents, "a backup differs from its volume")
        newest = self._copies.extract(cluster, "a complete backup", "backup", self._repository, "db")
        expect(newest, contents, "the newest backup is not the last one made")
        return self._standby_catches_up()

    def _standby_catches_up(self):
        cluster = self._standby.cluster
        for _ in attempts():
            if cluster.run("standby", "wait", "db"):
                expect(self._standby.contents_of("db"), self._source.contents, "a standby that has caught up differs")
                return True
            if self._may_be_broken and self._decisions(self._standby):
                return False
        raise Finding("a standby does not follow, and status names no decision", f"{cluster.standby()}")

    def _decisions(self, site):
        named = [advice for problem in site.status()["findings"] for advice in commands_of(problem)]
        return [
            one for one in named if _ACCEPTS.search(one.line) or (site.is_standby and _FOLLOWS_ANOTHER.search(one.line))
        ]

    def decide(self):
        """Chooses the source's present branch wherever status asks."""
        if LOST in self._source.contents.values():
            self.write()
        self.back_up()
        self._copies.give_up_all_but(self._source.contents)
        for site in self._disasters:
            for advice in self._decisions(site):
                if not (answer := site.cluster.paste(advice)):
                    raise Finding("a decision that status names fails", answer)
        self._may_be_broken = False
        self._standby_catches_up()

    def prune(self):
        """Rules expire only the backups that the same cluster has made by a command, unless they name the owners."""
        cluster, before = self._any_site().cluster, self._copies.backups()
        owners = ["--owner=all"] if self._random.random() < 0.3 else []
        answer = cluster.run(
            "backup", "prune", self._repository, f"--keep-last={self._random.choice([1, 1, 2])}", *owners
        )
        for backup in set(before).intersection(answer.json["removed"] if answer and not owners else []):
            if self._makers.get(backup) is not cluster:
                owner = "another cluster" if backup in self._makers else "a schedule"
                raise Finding(f"a prune removes a backup of {owner}", backup)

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

    def slip(self):
        self._uses_second_shard.add(self._source.cluster)
        Slips(self._processes, self._source.cluster, self._random).make_some()

    def fill_disk(self):
        self._uses_second_shard.add(self._source.cluster)
        Filling(self._processes, self._source.cluster, self._random).run()

    def back_up_namesake(self):
        if self._namesake is None:
            self._namesake = Volume(self._processes, Cluster(self._processes, "staging", 1), self._versions, "staging")
            self._namesake.cluster.wait_until_healthy()
            self._namesake.cluster.must("volume", "create", "db")
        self._namesake.write(self._random)
        self._create_backup(self._namesake.cluster)

    def fail_over(self):
        """The manual's drill. The sites change roles."""
        if not self._standby.cluster.run("standby", "promote", "db"):
            return
        self._source, self._standby = self._standby, self._source
        self._source.is_standby, self._standby.is_standby = False, True
        self._source.contents, self._standby.contents = self._source.contents_of("db"), {}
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

    def lose_disk(self, site=None):
        site = site or self._any_site()
        self._disasters[site].lose_disk()
        self._after_lost_data(site)

    def lose_node(self, site=None):
        site = site or self._any_site()
        self._disasters[site].lose_node()
        self._after_lost_data(site)
        self._disasters[site].renew_metadata_backups()

    def node_returns(self):
        """A node returns after its data was given up, and perhaps after some of the lost files were rewritten."""
        site = self._any_site()
        bring_back = self._disasters[site].lose_node_for_a_while()
        self._after_lost_data(site)
        if site is self._source and self._random.random() < 0.5:
            site.write(self._random, rewrites_all_lost=False)
        bring_back()
        self._after_lost_data(site)
        site.cluster.loose_disks.clear()
        self._disasters[site].renew_metadata_backups()

    def move_disk(self):
        site = self._any_site()
        self._disasters[site].move_disk()
        site.verify()

    def two_faults(self):
        """The second fault comes before anybody has repaired the first."""
        site = self._any_site()
        first = self._random.choice([Disasters.move_disk, Disasters.lose_disk])
        first(self._disasters[site])
        if self._random.random() < 0.6:
            self.lose_metadata(site, is_in_trouble=True)
        else:
            self.lose_disk(site)

    def _after_lost_data(self, site):
        site.verify()
        self._may_be_broken |= site is self._source
        self._copies.after_fault_of(site.cluster)

    def lose_shard(self):
        cluster = self._source.cluster
        if cluster in self._uses_second_shard or "metadata-2" not in cluster.running("metadata"):
            self.lose_metadata(self._source)
        else:
            self._disasters[self._source].lose_empty_shard()
            self._source.verify()
            self._disasters[self._source].renew_metadata_backups()

    def lose_metadata(self, site=None, is_in_trouble=False):
        site = site or self._any_site()
        self._disasters[site].restore_metadata(is_in_trouble)
        self._after_lost_data(site)
        if site is self._standby:
            self._follow()
        self._may_be_broken = True

    def _rollbacks(self):
        return Rollbacks(self._processes, self._source, self._disasters[self._source], self._random)

    def roll_back_system_disks(self):
        self._rollbacks().of_system_disks()
        self._after_lost_data(self._source)

    def roll_back_data_disks(self):
        self._rollbacks().of_data_disks()
        self._after_lost_data(self._source)

    def rebuild_source(self):
        """The source's site burns down. A new cluster restores the volume under its name, and the standby must follow."""
        self.decide()
        old, backup = self._source, list(self._makers)[-1]
        for server in old.cluster.running(""):
            old.cluster.destroy(server)
        site = self._source = self._site(self._new_name("rebuilt"))
        del self._disasters[old]
        self._disasters[site] = Disasters(self._processes, site, self._random)
        self._copies.replace_cluster(old.cluster, site.cluster)
        site.cluster.wait_until_healthy()
        site.cluster.must("backup", "restore", self._repository, backup, "--as=db")
        site.contents = old.contents
        self._equip(site)
        self._is_scheduled, self._may_be_broken = False, True
        self.write()
        self.decide()
