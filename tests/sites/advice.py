"""Repairs a cluster as an operator would who only pastes the commands that its status prints."""

import re

from finding import Finding, attempts

# Commands for a lost server or disk, the move that this interrupts, and deleted volumes that it damages.
_REPAIRS = re.compile(
    r"holdfast admin (storage recover(?: --accept-data-loss)?|(?:storage|metadata) (?:replace|remove) \d+|ca import"
    r"|volume move db --cancel|volume purge --id \d+ \S+)"
)


def commands(status, pattern):
    """The advice in `status` that matches `pattern`, as lists of arguments."""
    return [found.split() for finding in status["findings"] for found in pattern.findall(finding["action"])]


def _fail(signature, status):
    details = (f"{finding['code']}: {finding['summary']}. {finding['action']}" for finding in status["findings"])
    raise Finding(signature, "\n".join(details))


def wait_for(cluster, condition, signature):
    for _ in attempts():
        status = cluster.status()
        if condition(status):
            return status
    _fail(signature, status)


def wait_until_healthy(cluster):
    def is_complete(status):
        nodes = [node for node in status["storage"] if node["state"] == "up" and node["disks"]]
        return len(nodes) == len(cluster.running("storage")) and all(shard["leader"] for shard in status["shards"])

    return wait_for(cluster, lambda status: status["healthy"] and is_complete(status), "the cluster stays unhealthy")


def repair(cluster, loss):
    """Follows the status until it reports nothing but lost files, which the operator rewrites later."""
    done = []
    for _ in attempts():
        status = cluster.status()
        grave = [finding for finding in status["findings"] if finding["severity"] not in ("notice", "warning")]
        if all("volume accept-zeros" in finding["action"] for finding in grave):
            return
        for command in commands(status, _REPAIRS):
            # A server that runs has only not been heard yet.
            is_for_live_server = f"{command[0]}-{command[-1]}" in cluster.running(command[0])
            is_done = command[1] == "replace" and command in done
            if not is_for_live_server and not is_done and cluster.run(*command):
                done.append(command)
                cluster.start_new_servers()
                break
    _fail(f"status names no step that works after the loss of {loss}", status)
