"""Read a host's boot ID and end that boot, through its minion."""

from __future__ import annotations

import re
from collections.abc import Iterable

from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.salt.minions import FIRST_RETURN_TIMEOUT_S, Minions
from metalk8s_expand.platform.salt.orchestration_result import summarize_return

READ_FUNCTION = "cmd.run_stdout"
READ_COMMAND = "cat /proc/sys/kernel/random/boot_id"
REBOOT_FUNCTION = "cmd.shell"
# The condition makes a job harmless that arrives late or twice, or on a copy of the host. A kubelet
# with a shutdownGracePeriod would end the Pods that stay for good, so it is stopped first.
REBOOT_COMMAND = (
    f'if [ "$({READ_COMMAND})" = {{}} ]; then systemctl stop kubelet;'
    " systemctl --quiet --no-block reboot || systemctl start kubelet; fi"
)
_BOOT_ID = re.compile(r"[0-9a-f-]{36}")


def read_boot_ids(minions: Minions, names: Iterable[str]) -> dict[str, str]:
    """A minion that is silent, or rejects the job, has no entry."""
    returns = minions.run_job(names, READ_FUNCTION, [READ_COMMAND], FIRST_RETURN_TIMEOUT_S)
    return {name: each for name, each in returns.items() if _BOOT_ID.fullmatch(str(each))}


def request_reboot(minions: Minions, name: str, boot_id: str) -> str:
    """Return what the host has objected. It may shut down before its minion can respond."""
    if not _BOOT_ID.fullmatch(boot_id):
        raise DeployError("the journal has an invalid boot ID for it", node=name)
    _, returns = minions.send_job([name], REBOOT_FUNCTION, [REBOOT_COMMAND.format(boot_id)], 3.0)
    return summarize_return(returns.get(name, ""))
