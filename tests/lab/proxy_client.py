"""Connect through this host's API proxy again and again, until standard input ends.

This script runs on a lab host. Its argument is the pause between connections, in seconds. It prints
one line after the first attempt, and the counts as JSON at the end. Failures before the first
success do not count, because a new node has no proxy yet. It also reports each exit of the host's
controller manager or scheduler.
"""

import http.client
import json
import select
import ssl
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

# A busy machine is slow, which is not a failure of the proxy.
TIMEOUT_S = 30
# The kernel truncates the name of a process to 15 characters.
CONTROLLERS = ("kube-controller", "kube-scheduler")
SCAN_INTERVAL_S = 2
# A new master's controllers may exit while its API server starts. Later exits count.
STARTUP_S = 20


class ControllerWatch:
    """Records the exits of this host's controller manager and scheduler."""

    def __init__(self):
        self.exits = []
        self.scanned = time.monotonic()
        # For each running process, the time from which its exit counts.
        self.running = dict.fromkeys(list_controllers(), self.scanned)

    def scan(self):
        self.scanned = now = time.monotonic()
        current = {key: self.running.get(key, now + STARTUP_S) for key in list_controllers()}
        for process, since in self.running.items():
            if process not in current and now >= since:
                self.exits.append(f"{time.strftime('%T')} {process}")
        self.running = current


def list_controllers():
    controllers = []
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            name = (directory / "comm").read_text().strip()
            if name in CONTROLLERS:
                controllers.append(f"{name}[{directory.name}]")
    return controllers


def connect(context):
    """Send a request on a new connection. Return the error, or None after any HTTP response."""
    connection = http.client.HTTPSConnection("127.0.0.1", 7443, timeout=TIMEOUT_S, context=context)
    try:
        connection.request("GET", "/version")
        connection.getresponse().read()
    except (OSError, http.client.HTTPException) as error:
        return f"{time.strftime('%T')} {error!r}"
    finally:
        connection.close()
    return None


def read_proxy_log(since):
    """Return HAProxy's messages about reloads and health checks. MetalK8s's nginx has none."""
    command = ["journalctl", "--quiet", "--unit=apiserver-proxy", f"--since=@{since:.0f}"]
    process = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return process.stdout.splitlines()


def main(pause_s):
    # A blank host does not have the CA, and the request has no credentials.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    successes = int(connect(context) is None)
    failures = []
    started = time.time()
    watch = ControllerWatch()
    print("started", flush=True)
    while not select.select([sys.stdin], [], [], pause_s)[0]:
        error = connect(context)
        if error is None:
            successes += 1
        elif successes:
            failures.append(error)
        if time.monotonic() > watch.scanned + SCAN_INTERVAL_S:
            watch.scan()
    watch.scan()
    counts = {
        "successes": successes,
        "failures": failures,
        "running": len(watch.running),
        "exits": watch.exits,
        "proxy_log": read_proxy_log(started) if failures else [],
    }
    print(json.dumps(counts))


if __name__ == "__main__":
    main(float(sys.argv[1]))
