"""The network between the hosts and the servers. All of it is in namespaces that end with the tester."""

import os
import subprocess

import linux

_SUBNET = "10.77.0"
SERVERS = f"{_SUBNET}.1"


def _ip(*commands):
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)


class Network:
    """Moves this process, and so the servers, into a new namespace. A host gets its link at the first use."""

    def __init__(self):
        linux.unshare("net")
        _ip("link set lo up", f"address add {SERVERS}/32 dev lo")
        self._namespaces = {}

    def namespace_of(self, host):
        """A descriptor of the host's namespace."""
        if not self._namespaces:
            # Without an address of its own, a bridge takes that of a port, and changes it when the port leaves.
            _ip("link add switch address 02:00:00:00:00:01 up type bridge", f"address add {SERVERS}/24 dev switch")
        if host not in self._namespaces:
            with linux.new_namespace("net") as outer:
                self._namespaces[host] = os.open("/proc/self/ns/net", os.O_RDONLY)
                _ip(
                    f"link add uplink type veth peer name port-{host} netns /proc/{os.getpid()}/fd/{outer}",
                    f"address add {_SUBNET}.{1 + len(self._namespaces)}/24 dev uplink",
                    "link set uplink up",
                    "link set lo up",
                )
            self.connect(host)
        return self._namespaces[host]

    def cut(self, host):
        """Drops the host's packets in both directions. Its link keeps its carrier, so nothing tells the host."""
        _ip(f"link set port-{host} nomaster")

    def connect(self, host):
        _ip(f"link set port-{host} master switch up")
