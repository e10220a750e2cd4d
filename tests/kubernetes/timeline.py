"""Where the time of a failover went, from the API server's audit log."""

from datetime import datetime
from typing import Any

CONTROLLER = "system:serviceaccount:holdfast:holdfast-failover"
ATTACHER = "system:serviceaccount:holdfast:holdfast-csi-controller"


class Timeline:
    """The requests that have succeeded since a fault. All results are seconds since then."""

    def __init__(self, requests: list[Any], fault: float, node: str) -> None:
        """`node` is that of the successor."""
        timed = [(datetime.fromisoformat(request["stageTimestamp"]).timestamp() - fault, request) for request in requests]
        self.requests = [(at, request) for at, request in timed if request["responseStatus"]["code"] < 300]
        kubelet = f"system:node:{node}"
        self.tainted = self.first(0, "patch", "nodes", CONTROLLER)
        self.deleted = self.first(self.tainted, "delete", "pods", CONTROLLER)
        self.scheduled = self.first(self.deleted, "create", "pods/binding", "admin")
        requested = self.first(self.deleted, "create", "volumeattachments", "admin")
        self.attached = self.first(requested, "patch", "volumeattachments/status", ATTACHER)
        # A kubelet mounts a volume only after a periodic status report has listed it.
        self.reported = self.first(self.scheduled, "patch", "nodes/status", kubelet)
        self.kubelet_wait = max(0, self.reported - self.attached)

    def first(self, since: float, verb: str, resource: str, user: str) -> float:
        for at, request in self.requests:
            target = request.get("objectRef", {})
            name = "/".join(filter(None, [target.get("resource"), target.get("subresource")]))
            if at >= since and (request["verb"], name, request["user"]["username"]) == (verb, resource, user):
                return at
        raise LookupError(f"the audit log has no `{verb} {resource}` by {user}")

    def __str__(self) -> str:
        steps = ("tainted", "deleted", "scheduled", "attached", "reported")
        return ", ".join(f"{step} {getattr(self, step):.1f}" for step in steps)
