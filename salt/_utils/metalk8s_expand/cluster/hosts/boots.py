"""Ask a host about its boot, and end that boot, through its minion."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from metalk8s_expand.cluster.nodes.health import STATIC_POD_MANIFEST
from metalk8s_expand.platform.kubernetes.objects import API_PORT
from metalk8s_expand.platform.salt.minions import FIRST_RETURN_TIMEOUT_S, Minions
from metalk8s_expand.platform.salt.orchestration_result import summarize_return

READ_FUNCTION = "cmd.run_stdout"
_BOOT_ID = "$(cat /proc/sys/kernel/random/boot_id)"
# Before systemd 257, root's systemctl ignores the inhibitors that block a shutdown.
_LOGIND = (
    "$(timeout 3 busctl get-property org.freedesktop.login1 /org/freedesktop/login1"
    " org.freedesktop.login1.Manager PreparingForShutdown BlockInhibited)"
)
READ_COMMAND = f"echo {_BOOT_ID} $(systemctl is-system-running) {_LOGIND}"
# dnf also exits with 1 for an error, so only its words tell a need from a missing plugin.
NEED_COMMAND = """
[ ! -e /run/systemd/shutdown/scheduled ] || { echo Reboot is required: one is scheduled; exit; }
LC_ALL=C dnf needs-restarting -r 2>&1 | grep -v "^More information"
"""
SHUTDOWN_FUNCTION = "cmd.shell"
INHIBITED = "inhibited"
# The first line makes a job harmless that arrives late or twice, or on a copy of the host. The
# kubelet stops first, so that it starts nothing again. An API server that stops resets the
# connections that it has not accepted yet, whereas a proxy tries another server if it is refused.
# The rule is deleted again, because a host may save it.
SHUTDOWN_COMMAND = f"""
[ "{_BOOT_ID}" = {{boot_id}} ] || exit 0
case "{_LOGIND}" in *shutdown*) echo {INHIBITED}; exit 0;; esac
systemctl stop kubelet
if [ -e {STATIC_POD_MANIFEST.format(component="kube-apiserver")} ]; then
    rule="INPUT -p tcp --dport {API_PORT} --syn -j REJECT --reject-with tcp-reset"
    iptables -w 5 -I $rule; ip6tables -w 5 -I $rule
    sleep 1
    pkill -x kube-apiserver
    for _ in $(seq 50); do [ -n "$(ss -Hltn sport = :{API_PORT})" ] || break; sleep 0.2; done
    iptables -w -D $rule; ip6tables -w -D $rule
fi
systemctl --quiet --no-block {{action}} || systemctl start kubelet
"""


class Boot(NamedTuple):
    id: str
    # Also while an inhibitor delays a shutdown that has been requested.
    is_ending: bool
    is_inhibited: bool


def read_boots(minions: Minions, names: Iterable[str]) -> dict[str, Boot]:
    """A minion that is silent, or rejects the job, has no entry."""
    returns = minions.run_job(names, READ_FUNCTION, [READ_COMMAND], FIRST_RETURN_TIMEOUT_S)
    return {
        name: Boot(match[0], "stopping" in output or "b true" in output, "shutdown" in output)
        for name, output in returns.items()
        if isinstance(output, str) and (match := re.match(r"[0-9a-f-]{36}", output))
    }


def read_needs(minions: Minions, names: list[str]) -> dict[str, str]:
    """Return why each host needs a reboot. One that needs none has no entry."""
    returns = minions.run_job(names, READ_FUNCTION, [NEED_COMMAND], parse=summarize_return)
    outputs = {name: returns.get(name, "no response") for name in names}
    return {
        name: output if "Reboot is required" in output else f"dnf cannot tell: {output}"
        for name, output in outputs.items()
        if "Reboot should not be necessary" not in output
    }


def request_shutdown(minions: Minions, name: str, boot: Boot, powers_off: bool) -> str:
    """Return the command's output, if the minion responds before the host shuts down."""
    action = "poweroff" if powers_off else "reboot"
    command = SHUTDOWN_COMMAND.format(boot_id=boot.id, action=action)
    _, returns = minions.send_job([name], SHUTDOWN_FUNCTION, [command], 3.0)
    return summarize_return(returns.get(name, ""))
