"""A stand-in for the parts of the Kubernetes API that node identities and the chart's hooks use. It enforces the chart's RBAC rules.

Usage: api_server.py OBJECTS.json STATE.json. A bearer token is ACCOUNT or ACCOUNT/NODE, for a pod of that service
account on that node. OBJECTS.json has the chart's objects, and any Nodes, CSINodes, Secrets and claims.
STATE.json shows all objects after each change.
"""

import base64
import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlparse

CHART = json.loads(Path(sys.argv[1]).read_text())
REQUESTS = "certificatesigningrequests"
CLAIMS = "persistentvolumeclaims"
STORE = {"secrets": {}, "nodes": {}, "csinodes": {}, CLAIMS: {}, REQUESTS: {}}
LOCK = threading.Lock()


class RefusalError(Exception):
    pass


def require(condition, code, message):
    if not condition:
        raise RefusalError(code, message)


def authorize(account, verb, resource, name):
    bindings = [one for one in CHART if account in [subject["name"] for subject in one.get("subjects", [])]]
    roles = [(one["roleRef"]["kind"], one["roleRef"]["name"]) for one in bindings]
    rules = [rule for one in CHART if (one["kind"], one["metadata"]["name"]) in roles for rule in one["rules"]]
    fits = [rule for rule in rules if verb in rule["verbs"] and resource in rule["resources"]]
    require(any(name in rule.get("resourceNames", [name]) for rule in fits), 403, f"{account}: {verb} {resource} {name}")


def store(resource, value):
    metadata = value["metadata"]
    metadata["resourceVersion"] = str(int(metadata.get("resourceVersion", "0")) + 1)
    metadata.setdefault("uid", os.urandom(16).hex())
    STORE[resource][metadata["name"]] = value
    Path(sys.argv[2] + ".new").write_text(json.dumps(STORE))
    os.rename(sys.argv[2] + ".new", sys.argv[2])
    return value


def create(account, node, request):
    pem = base64.b64decode(request["spec"]["request"])
    checked = subprocess.run(["openssl", "req", "-verify", "-noout"], input=pem, capture_output=True, check=False)
    require(checked.returncode == 0 and request["spec"]["usages"], 422, "not a valid request")
    request["metadata"]["name"] = request["metadata"]["generateName"] + str(len(STORE[REQUESTS]))
    request["spec"]["username"] = f"system:serviceaccount:holdfast:{account}"
    request["spec"]["extra"] = {"authentication.kubernetes.io/node-name": [node]} if node else {}
    return store(REQUESTS, request | {"status": {}})


def write_secret(old, new):
    """Applies a new Secret, or a merge patch of an old one."""
    data = old.get("data", {}) | new.get("data", {})
    data |= {key: base64.b64encode(text.encode()).decode() for key, text in new["stringData"].items()}
    return store("secrets", {"metadata": old["metadata"], "data": {key: value for key, value in data.items() if value}})


def merge(old, patch):
    return old | {key: merge(old.get(key, {}), value) if isinstance(value, dict) else value for key, value in patch.items()}


def read_node(name):
    return STORE["nodes"].get(name, {"metadata": {"name": name, "labels": {"topology.kubernetes.io/zone": f"zone-{name}"}}})


def patch_labels(name, patch):
    require(name in STORE["nodes"], 404, "not found")
    labels = read_node(name)["metadata"]["labels"] | patch["metadata"]["labels"]
    return store("nodes", {"metadata": {"name": name, "labels": {key: value for key, value in labels.items() if value is not None}}})


def update(account, resource, part, old, new):
    require(new["metadata"]["resourceVersion"] == old["metadata"]["resourceVersion"], 409, "conflict")
    if not part:
        return store(resource, new)
    verb, field = {"approval": ("approve", "conditions"), "status": ("sign", "certificate")}[part]
    authorize(account, verb, "signers", old["spec"]["signerName"])
    return store(resource, old | {"status": old["status"] | {field: new["status"][field]}})


def page(items, query):
    """A list. If it may have pages, each has one object."""
    if "limit" not in query:
        return {"metadata": {}, "items": items}
    at = int(query.get("continue", ["0"])[0])
    return {"metadata": {"continue": str(at + 1) if at + 1 < len(items) else ""}, "items": items[at : at + 1]}


def answer(method, target, token, body):
    url, (account, _, node) = urlparse(target), token.partition("/")
    path = url.path.removeprefix("/api/v1/namespaces/holdfast/").removeprefix("/apis/certificates.k8s.io/v1/")
    resource, name, part = (path.removeprefix("/api/v1/").removeprefix("/apis/storage.k8s.io/v1/").split("/") + ["", ""])[:3]
    verb = {"GET": "get" if name else "list", "POST": "create", "PUT": "update", "PATCH": "patch"}[method]
    authorize(account, verb, f"{resource}/{part}" if part else resource, name)
    # No node is lost, and nothing is mounted.
    if verb == "list" and resource in ("nodes", "pods", "volumeattachments"):
        return {"metadata": {}, "items": []}
    if verb == "list" and resource in ("csinodes", CLAIMS):
        return page(list(STORE[resource].values()), parse_qs(url.query))
    if resource == "nodes":
        return patch_labels(name, body) if verb == "patch" else read_node(name)
    if verb == "patch" and "stringData" not in body:
        require(name in STORE[resource], 404, "not found")
        return store(resource, merge(STORE[resource][name], body))
    if resource == "secrets" and verb in ("create", "patch"):
        return write_secret(STORE[resource].get(name, body), body)
    if verb == "create":
        return create(account, node, body)
    if verb == "list":
        signer = parse_qs(url.query)["fieldSelector"][0].removeprefix("spec.signerName=")
        return page([one for one in STORE[resource].values() if one["spec"]["signerName"] == signer], parse_qs(url.query))
    require(name in STORE[resource], 404, "not found")
    return STORE[resource][name] if verb == "get" else update(account, resource, part, STORE[resource][name], body)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "null")
        token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        try:
            with LOCK:
                code, value = 200, answer(self.command, self.path, token, body)
        except RefusalError as refusal:
            code, message = refusal.args
            value = {"kind": "Status", "status": "Failure", "code": code, "message": message, "reason": "NotFound" if code == 404 else "Refused"}
            print("refused", code, message, flush=True)
        text = json.dumps(value).encode()
        self.send_response_only(code)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    do_POST = do_PUT = do_PATCH = do_GET


for given in CHART:
    if (plural := given["kind"].lower() + "s") in STORE:
        store(plural, given)
server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
print(f"ready port={server.server_port}", flush=True)
server.serve_forever()
