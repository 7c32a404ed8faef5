"""An API server. Its argument holds the objects to serve, by API version and kind."""

import json
import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

FAKES = Path("/run/fakes")
OBJECTS = json.loads(sys.argv[1])
DISCOVERY = {
    "version": {"major": "1", "minor": "34"},
    "api": {"kind": "APIVersions", "versions": ["v1"]},
    "apis": {"kind": "APIGroupList", "groups": []},
}
for group_version in filter(lambda each: "/" in each, OBJECTS):
    group, _, number = group_version.partition("/")
    entry = {"groupVersion": group_version, "version": number}
    DISCOVERY["apis"]["groups"].append(
        {"name": group, "versions": [entry], "preferredVersion": entry}
    )


def find(path):
    if path in DISCOVERY:
        return DISCOVERY[path]
    parts = path.split("/")
    start = 2 if parts[0] == "api" else 3
    version, rest = "/".join(parts[1:start]), parts[start:]
    kinds = OBJECTS.get(version, {})
    if not rest:
        resources = [
            {
                "name": format_plural(kind), "singularName": "", "kind": kind,
                "verbs": ["get", "list"],
                "namespaced": any("namespace" in item["metadata"] for item in items),
            }
            for kind, items in kinds.items()
        ]  # fmt: skip
        return {"kind": "APIResourceList", "groupVersion": version, "resources": resources}
    if rest[0] == "namespaces" and len(rest) > 2:
        rest = rest[2:]
    for kind, items in kinds.items():
        if format_plural(kind) != rest[0]:
            continue
        for item in items:
            item.update(apiVersion=version, kind=kind)
        if len(rest) == 1:
            return {"apiVersion": version, "kind": f"{kind}List", "metadata": {}, "items": items}
        return next((item for item in items if item["metadata"]["name"] == rest[1]), None)
    return None


def format_plural(kind):
    return kind.lower() if kind == "Endpoints" else f"{kind.lower()}s"


class Api(BaseHTTPRequestHandler):
    def do_GET(self):
        path = self.path.partition("?")[0].strip("/")
        found = find(path)
        if found and path.endswith(f"/endpoints/{(FAKES / 'unready').read_text()}"):
            [subset] = found["subsets"]
            unready = {"notReadyAddresses": subset["addresses"], "ports": subset["ports"]}
            found = {**found, "subsets": [unready]}
        if path in ("healthz", "readyz"):
            found = "poststarthook/rbac/bootstrap-roles ok"
        body = json.dumps(found or {"kind": "Status", "code": 404}).encode()
        self.send_response(200 if found else 404)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_PATCH(self):
        patch = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if "dryRun" not in self.path:
            path = self.path.partition("?")[0].strip("/")
            with (FAKES / "calls").open("a") as calls:
                print(json.dumps({"function": "PATCH", "target": path, **patch}), file=calls)
            find(path).setdefault("spec", {}).update(patch.get("spec", {}))
        self.do_GET()

    def log_message(self, *arguments):
        """The requests that matter are in ``calls``."""


# MetalK8s's health checks use the address of the API proxy, and do not verify its certificate.
proxy = ThreadingHTTPServer(("127.0.0.1", 7443), Api)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(FAKES / "proxy.pem")
proxy.socket = context.wrap_socket(proxy.socket, server_side=True)
threading.Thread(target=proxy.serve_forever, daemon=True).start()
ThreadingHTTPServer(("127.0.0.1", 6443), Api).serve_forever()
