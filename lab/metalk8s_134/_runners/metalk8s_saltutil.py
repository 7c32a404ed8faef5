"""Accept the key of a minion, and wait for minions."""

import time

import salt.client
from salt.exceptions import CommandExecutionError


def accept_minion(minion):
    """Accept the pending key of this minion. Raise CommandExecutionError if it is not accepted."""
    __salt__["salt.cmd"]("saltutil.wheel", "key.accept", minion)
    listed = __salt__["salt.cmd"]("saltutil.wheel", "key.list", "accepted")
    accepted = listed["return"].get("minions", [])
    if minion not in accepted:
        raise CommandExecutionError(f"the key of {minion} is not accepted; accepted: {accepted}")
    return True


def wait_minions(tgt="*", retry=10, expected_salt_version=None):
    """Wait until all targeted minions respond and have no running state; return a summary.

    With ``expected_salt_version``, the package salt-minion must have that version too.
    Raise CommandExecutionError after ``retry`` attempts.
    """
    job = ("pkg.version", ["salt-minion"]) if expected_salt_version else ("test.ping", [])
    expected = expected_salt_version or True
    client = salt.client.get_local_client(__opts__["conf_file"])
    try:
        for _ in range(retry):
            responses = client.cmd(tgt, *job, timeout=2)
            running = client.cmd(tgt, "saltutil.is_running", arg=["state.*"], timeout=5)
            if set(responses.values()) == {expected} and not any(running.values()):
                names = ", ".join(responses)
                return f'All minions matching "{tgt}" responded, and run no state: {names}'
            time.sleep(2)
    finally:
        # The client of Salt 3002 has no such method, and is not a context manager either.
        if hasattr(client, "destroy"):
            client.destroy()
    raise CommandExecutionError(f"{tgt}: not ready after {retry} attempts: {responses} {running}")
