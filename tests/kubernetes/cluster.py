"""The test's handles: the Kubernetes cluster of `cluster.sh`, and the PostgreSQL server in it."""

import itertools
import json
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from images import POSTGRES

HERE = Path(__file__).resolve().parent
T = TypeVar("T")


class Failure(Exception):
    """A command or a check has failed."""


def check(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


def until(what: str, attempt: Callable[[], T], seconds: float = 180, pause: float = 1) -> T:
    """Repeats an attempt until it returns a true value."""
    deadline, last = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except Failure as failure:
            last = f": {failure}"
        time.sleep(pause)
    raise Failure(f"waited {seconds} s for {what}{last}")


class Cluster:
    """A cluster in a directory. Hosts are named like nodes; n0 is the control plane."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        # The packaged chart, once `run.py` has put it there.
        self.chart = directory / "chart.tgz"

    def command(self, *words: object) -> list[str]:
        return [str(word) for word in (HERE / "cluster.sh", self.directory, *words)]

    def run(self, *words: object) -> str:
        done = subprocess.run(self.command(*words), capture_output=True, text=True, timeout=600, check=False)
        check(done.returncode == 0, f"{' '.join(map(str, words))}: {done.stdout[-3000:]}{done.stderr[-3000:]}")
        return done.stdout

    def on(self, host: str, *words: object) -> str:
        return self.run("in", host[1:], *words)

    def kubectl(self, *words: object) -> str:
        return self.on("n0", "kubectl", "--request-timeout=20s", *words)

    def get(self, *words: str) -> Any:
        return json.loads(self.kubectl("get", "--output=json", *words))

    def pods(self) -> list[Any]:
        return self.get("pods", "--namespace=holdfast")["items"]

    def helm(self, *words: object) -> str:
        return self.on("n0", "helm", "--namespace=holdfast", *words)

    def admin(self, *words: str) -> str:
        program = ["holdfast", "admin", "--cluster=/etc/holdfast/cluster.toml", *words]
        return self.kubectl("exec", "--namespace=holdfast", "deploy/holdfast-csi-controller", "--container=holdfast", "--", *program)

    def healthy(self) -> Any:
        """Waits until Holdfast is healthy, and returns its status."""
        return until("a healthy cluster", lambda: json.loads(self.admin("status", "--json")), pause=2)

    def mounts(self, node: str) -> list[str]:
        return [line for line in self.on(node, "cat", "/proc/mounts").splitlines() if ".holdfast " in line]

    def requests(self) -> list[Any]:
        """The API server's audit log, without a line that is still being written."""
        return [json.loads(line) for line in (self.directory / "log/audit.log").read_text().split("\n")[:-1]]

    def events(self) -> Counter[str]:
        """The failover controller's events, counted by reason."""
        events = self.get("events", "--all-namespaces", "--field-selector=source=holdfast-failover-controller")
        return Counter(event["reason"] for event in events["items"])


class Database:
    """One pod of `database.yaml`."""

    def __init__(self, cluster: Cluster, other_than: str = "") -> None:
        """Waits until a pod with another UID has an address."""
        self.cluster = cluster
        template = '--output=jsonpath={.metadata.uid} {.spec.nodeName} {.status.podIP}{"\\n"}'
        # A watch, because polling with kubectl would take CPU time from the failover.
        watch = cluster.command("in", 0, "timeout", 120, "kubectl", "get", "pods", "--selector=app=db", "--watch", template)
        lines = subprocess.Popen(watch, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True).stdout or []
        found = next((words for words in map(str.split, lines) if len(words) == 3 and words[0] != other_than), None)
        if not found:
            raise Failure("no new database pod has started")
        self.uid, self.node, address = found
        self.target = f"host={address} user=postgres connect_timeout=5 tcp_user_timeout=40000 keepalives_idle=5 keepalives_interval=2"

    def sql(self, statement: str) -> str:
        return self.cluster.on("n0", POSTGRES / "psql", "-XAt", "--command", statement, self.target).strip()

    def commit(self) -> None:
        until("a commit", lambda: self.sql("INSERT INTO transfers VALUES (0, 0, 0, 0)"), seconds=120, pause=0.2)

    def initialize(self) -> None:
        until("PostgreSQL", lambda: self.sql("SELECT 1"))
        self.cluster.on("n0", POSTGRES / "pgbench", "--initialize", self.target)
        self.sql("CREATE TABLE transfers (run bigint, client int, number int, delta int); CREATE EXTENSION amcheck")
        self.sql("CHECKPOINT")

    def verify(self) -> None:
        """Checks the balances, the pages, and that no pod has written after its successor."""
        balanced = "SELECT sum(abalance) = (SELECT sum(delta) FROM transfers) FROM pgbench_accounts"
        check(self.sql(balanced) == "t", "the balances do not match the transfers")
        self.sql("SELECT bt_index_check('pgbench_accounts_pkey', true)")
        writers = self.cluster.kubectl("exec", "db-0", "--", "cat", "/data/writers").split()
        turns = [uid for uid, _ in itertools.groupby(writers)]
        check(len(turns) == len(set(turns)) and turns[-1] == self.uid, f"a zombie has written: {turns}")


class Load:
    """pgbench against one pod. It ends after its time, or when it loses its connections."""

    def __init__(self, database: Database, seconds: int) -> None:
        self.run, self.directory = time.time_ns() // 1_000_000, database.cluster.directory
        options = ["--no-vacuum", "--client=4", "--rate=50", f"--time={seconds}", f"--file={HERE}/transfer.sql"]
        options += ["--define=number=0", f"--define=run={self.run}", "--log", f"--log-prefix={self.directory}/pgbench-{self.run}"]
        command = database.cluster.command("in", 0, POSTGRES / "pgbench", *options, database.target)
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        until("pgbench", lambda: int(database.sql(f"SELECT count(*) FROM transfers WHERE run = {self.run}")) >= 100, seconds=60)

    def verify(self, database: Database) -> int:
        """Waits for the end, checks that every acknowledged transaction is in `database`, and returns their number."""
        self.process.wait(180)
        log = next(self.directory.glob(f"pgbench-{self.run}.*")).read_text()
        acknowledged = Counter(line.split()[0] for line in log.splitlines())
        check(acknowledged.total() >= 90, f"pgbench has logged only {acknowledged}")
        for client, count in acknowledged.items():
            found = database.sql(f"SELECT count(*) FROM transfers WHERE run = {self.run} AND client = {client} AND number <= {count}")
            check(int(found) == count, f"client {client} had {count} transactions acknowledged, but {found} are there")
        return acknowledged.total()
