"""Read a host's boot ID and end that boot, through its minion."""

from __future__ import annotations

import re
from collections.abc import Iterable

from metalk8s_expand.cluster.nodes.health import STATIC_POD_MANIFEST
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.kubernetes.objects import API_PORT
from metalk8s_expand.platform.salt.minions import FIRST_RETURN_TIMEOUT_S, Minions
from metalk8s_expand.platform.salt.orchestration_result import summarize_return

READ_FUNCTION = "cmd.run_stdout"
READ_COMMAND = "cat /proc/sys/kernel/random/boot_id"
REBOOT_FUNCTION = "cmd.shell"
# The first line makes a job harmless that arrives late or twice, or on a copy of the host. A
# kubelet with a shutdownGracePeriod would end the Pods that stay for good, so it stops first.
# An API server that stops resets the connections that it has not accepted yet, whereas a proxy
# tries another server if it is refused. The rule is deleted again, because a host may save it.
REBOOT_COMMAND = f"""
[ "$({READ_COMMAND})" = {{}} ] || exit 0
systemctl stop kubelet
if [ -e {STATIC_POD_MANIFEST.format(component="kube-apiserver")} ]; then
    rule="INPUT -p tcp --dport {API_PORT} --syn -j REJECT --reject-with tcp-reset"
    iptables -w 5 -I $rule; ip6tables -w 5 -I $rule
    sleep 1
    pkill -x kube-apiserver
    for _ in $(seq 50); do [ -n "$(ss -Hltn sport = :{API_PORT})" ] || break; sleep 0.2; done
    iptables -w -D $rule; ip6tables -w -D $rule
fi
systemctl --quiet --no-block reboot || systemctl start kubelet
"""
_BOOT_ID = re.compile(r"[0-9a-f-]{36}")


def read_boot_ids(minions: Minions, names: Iterable[str]) -> dict[str, str]:
    """A minion that is silent, or rejects the job, has no entry."""
    returns = minions.run_job(names, READ_FUNCTION, [READ_COMMAND], FIRST_RETURN_TIMEOUT_S)
    return {name: each for name, each in returns.items() if _BOOT_ID.fullmatch(str(each))}


def request_reboot(minions: Minions, name: str, boot_id: str) -> str:
    """Return the command's output, if the minion responds before the host shuts down."""
    if not _BOOT_ID.fullmatch(boot_id):
        raise DeployError("the journal has an invalid boot ID for it", node=name)
    _, returns = minions.send_job([name], REBOOT_FUNCTION, [REBOOT_COMMAND.format(boot_id)], 3.0)
    return summarize_return(returns.get(name, ""))
