"""Accept the key of a minion, and wait for minions."""

import time

import salt.client
import salt.wheel
from salt.exceptions import CommandExecutionError


def accept_minion(minion):
    """Accept the pending key of this minion. Raise CommandExecutionError if it is not accepted."""
    wheel = salt.wheel.WheelClient(__opts__)
    wheel.cmd("key.accept", [minion], print_event=False)
    accepted = wheel.cmd("key.list", ["accepted"], print_event=False).get("minions", [])
    if minion not in accepted:
        raise CommandExecutionError(f"the key of {minion} is not accepted; accepted: {accepted}")
    return True


def wait_minions(tgt="*", retry=10):
    """Wait until all targeted minions respond and have no running state; return a summary.

    Raise CommandExecutionError after ``retry`` attempts.
    """
    client = salt.client.get_local_client(__opts__["conf_file"])
    try:
        for _ in range(retry):
            responses = client.cmd(tgt, "test.ping", timeout=2)
            running = client.cmd(tgt, "saltutil.is_running", arg=["state.*"], timeout=5)
            if responses and all(responses.values()) and not any(running.values()):
                names = ", ".join(responses)
                return f'All minions matching "{tgt}" responded, and run no state: {names}'
            time.sleep(2)
    finally:
        # The client of Salt 3002 has no such method, and is not a context manager either.
        if hasattr(client, "destroy"):
            client.destroy()
    raise CommandExecutionError(f"{tgt}: not ready after {retry} attempts: {responses} {running}")
