"""Checks that commands reach servers by name while the first name server is down.

Usage: unshare --net --mount-proc --pid --kill-child name_servers.py HOLDFAST FOLDER
"""

import json
import os
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

ADDRESS, SILENT, LIVE = "10.9.0.1", "127.0.0.2", "127.0.0.3"
# Longer than the 10 s for which `join` tries. Two dead name servers take about that long by default.
LOOKUP_SECONDS = 12


def name_server(address: str) -> socket.socket:
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.bind((address, 53))
    return server


def answer_queries(server: socket.socket) -> None:
    """Gives every name the same IPv4 address, and no other record (RFC 1035, section 4.1)."""
    record = bytes.fromhex("c00c 0001 0001 0000001e 0004") + socket.inet_aton(ADDRESS)
    while True:
        query, asker = server.recvfrom(512)
        question = query[12 : query.index(0, 12) + 5]
        count = int(question[-4:-2] == b"\0\1")
        header = query[:2] + bytes.fromhex(f"8580 0001 {count:04x} 0000 0000")
        server.sendto(header + question + record * count, asker)


def run(*words: str) -> None:
    subprocess.run(words, check=True)


def start_controller(holdfast: str, api_port: int) -> None:
    config = {
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": f"http://api.test:{api_port}"}}],
    }
    Path("kubeconfig").write_text(json.dumps(config))
    subprocess.Popen([holdfast, "failover-controller", "--cluster=cluster/cluster.toml"], env={"KUBECONFIG": "kubeconfig"})


def main(holdfast: str, folder: str) -> None:
    assert os.getpid() == 1, "it needs namespaces of its own, whose end also stops the servers"
    os.chdir(folder)
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", f"{ADDRESS}/32", "dev", "lo")
    threading.Thread(target=answer_queries, args=[name_server(LIVE)], daemon=True).start()
    resolver = Path("resolv.conf")
    resolver.write_text(f"nameserver {LIVE}\n")
    run("mount", "--bind", "resolv.conf", "/etc/resolv.conf")

    run(holdfast, "init", "cluster", "--address=store.test", "--metadata=1", "--storage=1", "--replicas=1")
    for role in ("metadata", "storage"):
        subprocess.Popen([holdfast, role, f"--config=cluster/{role}-1/config.toml"])
    create = [holdfast, "admin", "--cluster=cluster/cluster.toml", "token", "create", "storage", "2", f"{ADDRESS}:4300"]
    # A new cluster signs nothing until it has formed.
    while not (token := subprocess.run(create, check=False, stdout=subprocess.PIPE, text=True).stdout.strip()):
        time.sleep(0.5)

    resolver.write_text(f"nameserver {SILENT}\nnameserver {LIVE}\noptions timeout:{LOOKUP_SECONDS}\n")
    with name_server(SILENT), socket.create_server((ADDRESS, 0)) as api:
        start_controller(holdfast, api.getsockname()[1])
        joined = subprocess.run([holdfast, "join", "joined"], env={"HOLDFAST_TOKEN": token}, check=False)
        api.settimeout(3 * LOOKUP_SECONDS)
        assert api.accept()[0].recv(8) == b"GET /api", "the controller has not reached the API server"
        joined.check_returncode()


if __name__ == "__main__":
    main(*sys.argv[1:])
