"""Query and stop systemd's units and containerd's containers."""

from metalk8s_expand.platform.remote.reset.host import (
    EXIT_NOT_FOUND,
    Host,
    RequestRejectedError,
    format_count,
    truncate_output,
)

API_SERVER_PORT = 6443

# In the order in which they are stopped. The kubelet is first, or it would restart the containers.
# The minion is last, because it identifies the node.
SERVICES = ("kubelet", "containerd", "apiserver-proxy", "salt-minion")
# MetalK8s 134 upgrades or restarts the minion from a transient unit, seconds after its states have
# returned. This command prints nothing once those units have ended.
MINION_UNIT_PREFIX = "metalk8s-salt-minion-"
LIST_MINION_UNITS = (
    *("systemctl", "list-units", "--plain", "--no-legend", "--state=active,activating"),
    MINION_UNIT_PREFIX + "*",
)
# MetalK8s imports its image cache with these units. They start containerd, even if it is disabled.
IMAGE_CACHE_UNITS = (
    "containerd-image-preload.timer",
    "containerd-image-preload-boot.service",
    "containerd-image-preload.service",
)
CTR = ("ctr", "--namespace", "k8s.io")
# The state of a listening socket in /proc/net/tcp.
TCP_LISTEN = "0A"
SERVICE_STOP_TIMEOUT_S = 60


def qualify_unit(name: str) -> str:
    """Return the full name of a systemd unit. A name without a suffix refers to a service."""
    return name if name.endswith((".service", ".timer")) else name + ".service"


def is_running_or_enabled(host, unit):
    """Return whether a systemd service or timer is running or enabled.

    If systemd cannot tell, the failure is recorded and the unit counts as running.
    """
    code, output = host.run(
        "systemctl", "show", "--property=ActiveState,UnitFileState", qualify_unit(unit)
    )
    if code not in (0, EXIT_NOT_FOUND):
        host.failed.append(f"cannot tell whether {unit} is running: {truncate_output(output)}")
        return True
    properties = dict(line.split("=", 1) for line in output.splitlines() if "=" in line)
    is_active = properties.get("ActiveState", "inactive") not in ("inactive", "failed")
    is_enabled = properties.get("UnitFileState") in ("enabled", "enabled-runtime")
    return is_active or is_enabled


def is_listening(host, port):
    sockets = host.read("/proc/net/tcp") + "\n" + host.read("/proc/net/tcp6")
    for row in sockets.splitlines():
        fields = row.split()
        if len(fields) > 3 and fields[3] == TCP_LISTEN and fields[1].endswith(f":{port:04X}"):
            return True
    return False


def list_containers(host, *filters):
    """Return the IDs of containerd's Kubernetes containers. There are none while it is down."""
    return host.read_output(*CTR, "containers", "list", "--quiet", *filters).split()


def stop_containers(host, *filters):
    """Stop containers with SIGTERM, then SIGKILL, and delete them from the runtime."""
    containers = list_containers(host, *filters)

    def find_running():
        return list_running_containers(host).intersection(containers)

    for signal_name in ("SIGTERM", "SIGKILL"):
        for container in find_running():
            host.run(*CTR, "tasks", "kill", "--signal", signal_name, container)
        host.wait_until(lambda: not find_running(), host.request["grace"])
    for container in containers:
        host.run(*CTR, "tasks", "delete", "--force", container)
        host.run(*CTR, "containers", "delete", container)
    if containers:
        host.changes.append("removed " + format_count(len(containers), "container"))


def list_running_containers(host):
    """Return the set of containers that have a process."""
    rows = [line.split() for line in host.read_output(*CTR, "tasks", "list").splitlines()]
    return {row[0] for row in rows if len(row) > 2 and row[2] in ("RUNNING", "PAUSED", "PAUSING")}


def stop_service(host, name):
    """Stop and disable a systemd unit, if it is running or enabled."""
    if not is_running_or_enabled(host, name):
        return
    code, output = host.run(
        "systemctl", "disable", "--now", qualify_unit(name), timeout_s=SERVICE_STOP_TIMEOUT_S
    )
    if code:
        host.failed.append(f"{name} did not stop: {truncate_output(output)}")
    else:
        host.changes.append("stopped and disabled " + name)


def wait_for_minion_units(host: Host) -> None:
    """Wait for a background upgrade, which would start the minion and lock its package again.

    Stopping it instead could break RPM's database.
    """

    def have_ended() -> bool:
        return MINION_UNIT_PREFIX not in host.read_output(*LIST_MINION_UNITS)

    if not host.wait_until(have_ended, host.request["seconds"] / 2.0):
        raise RequestRejectedError(
            "MetalK8s is still upgrading or restarting the minion; wait until the units"
            f" {MINION_UNIT_PREFIX}* have ended, and run the same command again"
        )
