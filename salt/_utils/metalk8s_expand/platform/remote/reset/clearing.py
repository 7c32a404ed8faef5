"""Clear the way for a deployment over salt-ssh."""

import re

from metalk8s_expand.platform.remote.reset.files import delete_path
from metalk8s_expand.platform.remote.reset.host import Host, read_lines, replace_lines
from metalk8s_expand.platform.remote.reset.paths import (
    GRAINS,
    GRAINS_CACHE,
    KUBELET_KUBECONFIG,
    MINION_KEYS,
    REPOSITORY_FILES,
    REPOSITORY_VARIABLE,
    THIN_DIRECTORY,
)
from metalk8s_expand.platform.remote.reset.services import stop_service
from metalk8s_expand.platform.remote.reset.validation import validate_node_name

# Before 134, MetalK8s writes these lines on Rocky Linux, which Salt 3002 does not know. 134 deletes
# them: https://github.com/scality/metalk8s/pull/5014.
OS_GRAINS = ("os: CentOS", "os_family: RedHat")


def is_rocky(host: Host) -> bool:
    return bool(re.search(r"^ID=\W?rocky\b", host.read("/etc/os-release"), re.M))


def has_os_grains(host: Host) -> bool:
    """Return whether the grains pass Rocky Linux off as CentOS."""
    return is_rocky(host) and OS_GRAINS[0] in host.read(GRAINS).splitlines()


def needs_os_grains(host: Host) -> bool:
    """Return whether the installed minion does not know this host's system."""
    query = ("rpm", "--query", "--queryformat", "%{VERSION}", "salt-minion")
    return is_rocky(host) and host.read_output(*query).startswith("3002")


def remove_os_grains(host: Host) -> None:
    lines = [line for line in read_lines(host, GRAINS) if line.rstrip() not in OS_GRAINS]
    if has_os_grains(host) and replace_lines(host, GRAINS, lines):
        host.changes.append("removed the grains os and os_family from " + GRAINS)


def clear_salt_leftovers(host: Host) -> None:
    """Delete the files and grains of earlier attempts and releases that break a deployment.

    The host may not belong to the cluster yet, so ``validate_request`` does not apply: it may
    trust no master, and still have the epoch of the cluster that wiped it.
    """
    has_minion_key = host.exists(MINION_KEYS + "/minion.pem")
    if has_minion_key or host.exists(KUBELET_KUBECONFIG):
        validate_node_name(host)
    # A failed attempt can store its error there as a grain. And as long as the directory exists,
    # salt-ssh skips its pre-flight script.
    delete_path(host, THIN_DIRECTORY)
    if not has_minion_key:
        # MetalK8s only tests its packages for conflicts when it writes these files. Without that
        # test, Salt lets dnf erase whatever conflicts.
        for path in (REPOSITORY_VARIABLE, *host.glob(REPOSITORY_FILES)):
            delete_path(host, path)
    if host.request["keeps_os_grains"] or not (has_os_grains(host) or needs_os_grains(host)):
        return
    # Salt 3002 cannot install packages without those grains, so its minion must not be the one
    # that applies the new states. salt-ssh starts it again, and has it upgraded in the background.
    # If the host was on during the upgrade to 134, MetalK8s has already deleted the grains.
    stop_service(host, "salt-minion")
    delete_path(host, GRAINS_CACHE)
    # The grains go last, so that a retry repeats the rest.
    if not host.failed:
        remove_os_grains(host)
