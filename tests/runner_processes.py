"""Sample command lines on a Salt master, and the runner function that each of them runs.

The installer and the library both use command lines to detect running jobs. The installer cannot
import the library, because it runs on a host that does not have it.
"""

from __future__ import annotations

PYTHON = "/opt/saltstack/salt/bin/python3.10"
MASTER = f"{PYTHON} /usr/bin/salt-master MainProcess ProcessManager MWorkerQueue MWorker-3"
ORCHESTRATION = "state.orchestrate"

# Arguments end with a NUL byte. A process that has set its title shows only the title.
RUNNERS = {
    "/usr/bin/salt-run\0state.orchestrate\0a\0": ORCHESTRATION,
    f"{PYTHON}\0/usr/bin/salt-run\0--log-level=quiet\0state.orchestrate\0a\0": ORCHESTRATION,
    f"{PYTHON}\0-I\0/usr/bin/salt-run\0-l\0debug\0state.orchestrate\0a\0": ORCHESTRATION,
    f"{PYTHON} /usr/bin/salt-run metalk8s_expand.expand": "metalk8s_expand.expand",
    # MetalK8s's UI starts a deployment by the API.
    f"{MASTER} ProcessFunc(AsyncClientMixin._proc_function, fun=state.orchestrate "
    "jid=20261219000000000001)": ORCHESTRATION,
    f"{MASTER} ProcessFunc(RunnerClient._proc_function, fun=metalk8s_expand.work "
    "jid=20261219000000000002)": "metalk8s_expand.work",
    f"{MASTER} ProcessFunc(AsyncClientMixin._proc_function, fun=metalk8s_expand.expand jid=41) "
    "ProcessFunc(AsyncClientMixin._proc_function, fun=state.orchestrate jid=42)": ORCHESTRATION,
}
OTHERS = (
    "",
    MASTER,
    f"{PYTHON}\0/usr/bin/salt-api\0",
    f"{PYTHON} /usr/bin/salt-master MainProcess Maintenance",
    "/usr/bin/pgrep\0salt-master\0",
    "vim\0/root/salt-run notes.txt\0",
    "/usr/bin/tail\0-f\0/var/log/salt-run state.log\0",
)
