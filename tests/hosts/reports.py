"""What a whole cluster must tell about its hosts: their list, their names in status and sessions, and their metrics."""

import json
import sys
from typing import Any

from files import mount
from machines import Machine
from operators.finding import Finding

METRICS_PORT = 9410
_FETCH = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1]).read().decode())"


def _ask(machine: Machine, *words: str) -> Any:
    answer = machine.ask(["holdfast", *words, "--json"])
    if not answer.output:
        raise Finding(f"`holdfast {' '.join(words)}` fails on {machine.name}\n{answer}")
    return json.loads(answer.output)


def _expect(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        raise Finding(f"{what}: found {found}, expected {wanted}")


def check_names(hosts: list[Machine]) -> None:
    asking = hosts[-1]
    listed = [host for host in _ask(asking, "host", "list") if host["state"] == "up"]
    found = sorted((host["name"], host["address"], len(host["disks"])) for host in listed)
    _expect("the list of hosts", found, sorted((host.name, host.address, len(host.disks)) for host in hosts))
    _expect("the voters in that list", sum(host["vote"] == "voter" for host in listed), 3)
    for words in (["host", "list"], ["admin", "status"]):
        text = asking.run(["holdfast", *words]).output
        _expect(f"the hosts that {words[1]} leaves out", [host.name for host in hosts if host.name not in text], [])

    names = {host.address: host.name for host in hosts}
    status = _ask(asking, "admin", "status")
    for server in status["metadata"] + status["storage"]:
        _expect(f"the host of {server['address']}", server["host"], names[server["address"].partition(":")[0]])

    mount(asking)
    newest = max(_ask(asking, "admin", "sessions"), key=lambda session: session["id"])
    _expect("the host of a session", (newest["host"], newest["host_address"]), (asking.name, asking.address))


def check_metrics(hosts: list[Machine], scraped: Machine) -> None:
    """Another machine can scrape the one host that has a metrics port, and no other host has a target."""
    scraper = next(host for host in hosts if host is not scraped)
    for host in _ask(scraper, "host", "list"):
        servers = {METRICS_PORT: host["metadata"], METRICS_PORT + 1: host["storage"]}
        wanted = [f"{scraped.address}:{port}" for port, server in servers.items() if server]
        is_scraped = host["name"] == scraped.name and host["state"] == "up"
        _expect(f"the metrics of {host['name']}", host["metrics"], wanted if is_scraped else [])
        for target in host["metrics"]:
            answer = scraper.ask([sys.executable, "-ISc", _FETCH, f"http://{target}/metrics"])
            if "\nholdfast_" not in answer.output:
                raise Finding(f"{target} serves no metrics\n{answer}")
