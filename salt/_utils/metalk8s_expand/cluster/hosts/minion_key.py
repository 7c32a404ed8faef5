"""Accept a minion's key only if it matches the key that is read from the host over SSH."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from metalk8s_expand.platform.clock import Clock, Pending, Task, Wait, poll, retry_until, wait_until
from metalk8s_expand.platform.errors import (
    ConflictError,
    DeadlineError,
    DeployError,
    UnreachableError,
)
from metalk8s_expand.platform.messages import Command, Hint, Notice, build_command, to_notice
from metalk8s_expand.platform.remote.reset_host import LIST_MINION_UNITS, MINION_UNIT_PREFIX
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from metalk8s_expand.platform.salt.keys import ACCEPTED, HELD, PENDING, Keys
from metalk8s_expand.platform.salt.minions import PING, Minions, RepeatedJob
from metalk8s_expand.platform.ssh.target import Target

if TYPE_CHECKING:
    from metalk8s_expand.platform.ssh.client import SshClient

log = logging.getLogger(__name__)

# With --no-block, the command returns before the minion has restarted.
RESTART_COMMAND = ("systemctl", "--no-block", "restart", "salt-minion")
# How long a restarted minion may take to start and respond.
RECONNECT_TIMEOUT_S = 120.0
# How long a new minion may take to respond after systemd reports it as started. With thirty new
# minions, a master with two cores needs more than 90 seconds.
RESPONSE_TIMEOUT_S = 240.0
# A minion that has not sent its key to the master within this time is restarted.
KEY_ARRIVAL_TIMEOUT_S = 20.0
PUBLIC_KEY_PATH = "/etc/salt/pki/minion/minion.pub"
# The keys that may be accepted, once they match the one on the host.
ACCEPTABLE = (PENDING, HELD)
LOG_LOCATION = Hint(
    "/var/log/salt/minion and ",
    Command("journalctl --unit salt-minion"),
    " on the node; /var/log/salt/master",
)
CONNECTION_HINT = Hint(
    "check that the host can reach the master on ports 4505 and 4506, and that the minion"
    " runs there: ",
    Command("systemctl status salt-minion"),
)


def read_fingerprint(ssh: SshClient, target: Target) -> str:
    """Read the minion's public key over SSH and return its fingerprint."""
    result = ssh.run(target, ["cat", PUBLIC_KEY_PATH])
    if result.returncode or not result.stdout.strip():
        reason = result.stderr.strip() or f"{PUBLIC_KEY_PATH} is empty"
        raise UnreachableError(
            f"the minion's public key cannot be read over SSH: {reason}",
            code="minion-key-unreadable",
            node=target.name,
            hint=Hint(
                "check on the host that the minion has started: ",
                Command("systemctl status salt-minion"),
            ),
            log=LOG_LOCATION,
        )
    return compute_fingerprint(result.stdout)


def predict_change(keys: Keys, name: str) -> str | None:
    """Describe what accepting this minion's key would change, for a state run with test=True."""
    if keys.is_accepted(name):
        return None
    return "the key will be accepted if its fingerprint matches the key on the host, read over SSH"


def accept(
    keys: Keys, minions: Minions, ssh: SshClient, target: Target, timeout: float, clock: Clock
) -> dict[str, str]:
    """Wait for the minion's key, verify it over SSH, accept it, and wait for the minion to respond.

    The minion is restarted once if its key does not arrive. Return ``{"accepted": FINGERPRINT}``,
    or ``{}`` if the key was already accepted, for use as the ``changes`` of a Salt state. Raises
    ConflictError if the key on the master is not the host's, which means that it belongs to an
    impostor or to an earlier installation.

    A minion that MetalK8s is about to upgrade or restart would lose its next jobs, so it is
    pinged only after that has finished.

    The key is accepted again on each attempt until the minion responds. A master that is handling
    the minion's next request at that moment may write it back as pending (seen with Salt 3008.3).
    """
    name = target.name
    key_arrival = Wait(
        "the minion to present its key to the master",
        timeout,
        node=name,
        hint=CONNECTION_HINT,
        log=LOG_LOCATION,
        code="minion-key-missing",
    )
    _wait_for_key(keys, ssh, target, key_arrival, clock)

    # The key on the master may be an impostor's that arrived before the minion created its own.
    key_creation = replace(
        key_arrival,
        what="the minion to create its key",
        interval=2.0,
        error=UnreachableError,
        code="minion-key-unreadable",
    )
    fingerprint = retry_until(key_creation, lambda: read_fingerprint(ssh, target), clock)
    directory = _verify_stored_key(keys, name, fingerprint)
    if directory in ACCEPTABLE:
        # Accept the key first, or the restarted minion would have to retry its authentication.
        keys.accept(name)
    _wait_for_minion_units(ssh, target, timeout, clock)

    response = replace(key_arrival, what="the minion to respond", code="minion-unresponsive")
    ping = RepeatedJob(minions, clock, PING)
    retry_until(response, lambda: _accept_and_ping(keys, ping, name, fingerprint), clock)
    return {} if directory == ACCEPTED else {"accepted": fingerprint}


def preaccept(keys: Keys, name: str, public_key: str) -> bool:
    """Accept a key that was read over SSH, without waiting for the minion to send it.

    Return whether the key was newly accepted. Raises ConflictError if it has been rejected or
    denied, or if the master has a different key for this name, which belongs to an impostor or to
    an earlier installation.
    """
    if keys.public_key(name) is None:
        log.debug("minion %s: adding its key as accepted", name)
        keys.add(name, public_key)
        return True
    directory = _verify_stored_key(keys, name, compute_fingerprint(public_key))
    if directory == ACCEPTED:
        return False
    if directory not in ACCEPTABLE:
        raise ConflictError(
            f"the minion's key is in {directory} and not accepted",
            code="minion-key-rejected",
            node=name,
            hint=Hint(
                "find out why the key was rejected or denied, then delete it on the master: ",
                Command(f"salt-key --delete {name}"),
            ),
            log="/var/log/salt/master",
        )
    log.debug("minion %s: accepting its key from %s", name, directory)
    keys.accept(name)
    return True


def wait_for_response(
    keys: Keys, minions: Minions, name: str, public_key: str, clock: Clock
) -> None:
    """Wait until the minion responds, accepting its key again if it reverts to pending."""
    wait = _build_response_wait(name, RESPONSE_TIMEOUT_S, 0.2, CONNECTION_HINT)
    fingerprint = compute_fingerprint(public_key)
    ping = RepeatedJob(minions, clock, PING)
    retry_until(wait, lambda: _accept_and_ping(keys, ping, name, fingerprint), clock)


def _build_response_wait(name: str, timeout: float, interval: float, hint: Hint) -> Wait:
    return Wait(
        "the minion to respond",
        timeout,
        interval,
        node=name,
        hint=hint,
        log=LOG_LOCATION,
        error=DeployError,
        code="minion-unresponsive",
    )


def reconnect(
    keys: Keys, minions: Minions, ssh: SshClient, target: Target, clock: Clock
) -> Task[None]:
    """Restart the minion, so that it sends a deleted key again. Accept that if it is the host's."""
    restart(ssh, target)
    hint = _format_redeploy_hint(target.name)
    wait = _build_response_wait(target.name, RECONNECT_TIMEOUT_S, 2.0, hint)
    ping = RepeatedJob(minions, clock, PING)

    def attempt() -> Pending | None:
        try:
            return _accept_and_ping(keys, ping, target.name, read_fingerprint(ssh, target))
        except UnreachableError as error:
            return Pending([to_notice(error.summary)])

    yield from poll(wait, attempt, clock)


def restart(ssh: SshClient, target: Target) -> None:
    """Start or restart the minion over SSH."""
    log.debug("minion %s: restarting it over SSH", target.name)
    result = ssh.run(target, RESTART_COMMAND)
    if result.returncode:
        reason = result.stderr.strip() or "no reason given"
        raise DeployError(
            f"the minion cannot be restarted over SSH: {reason}",
            code="minion-restart-failed",
            node=target.name,
            hint=_format_redeploy_hint(target.name),
            log=LOG_LOCATION,
        )


def _wait_for_key(keys: Keys, ssh: SshClient, target: Target, wait: Wait, clock: Clock) -> None:
    """Wait until the master has a key for this minion, restarting the minion once if necessary.

    A running minion whose key was deleted does not send it again until it restarts.
    """

    def check_key() -> list[Notice]:
        has_arrived = keys.public_key(target.name)
        return [] if has_arrived else [to_notice("no key of this name has arrived")]

    before_restart = replace(wait, timeout=min(KEY_ARRIVAL_TIMEOUT_S, wait.timeout))
    after_restart = replace(wait, timeout=max(0.0, wait.timeout - KEY_ARRIVAL_TIMEOUT_S))
    try:
        wait_until(before_restart, check_key, clock)
    except DeadlineError:
        _wait_for_minion_units(ssh, target, wait.timeout, clock)
        restart(ssh, target)
        wait_until(after_restart, check_key, clock)


def _wait_for_minion_units(ssh: SshClient, target: Target, timeout: float, clock: Clock) -> None:
    """Wait until MetalK8s is no longer upgrading or restarting the minion in the background."""

    def check_units() -> Pending | None:
        if MINION_UNIT_PREFIX not in ssh.run(target, LIST_MINION_UNITS).stdout:
            return None
        return Pending([to_notice(f"a systemd unit {MINION_UNIT_PREFIX}* is still running")])

    wait = Wait(
        "MetalK8s to upgrade or restart the minion",
        timeout,
        interval=2.0,
        node=target.name,
        hint=Hint(
            "run the same command again once that has ended; to follow it on the host: ",
            Command(f"journalctl --unit '{MINION_UNIT_PREFIX}*'"),
        ),
        code="minion-upgrade-unfinished",
    )
    retry_until(wait, check_units, clock)


def _format_redeploy_hint(name: str) -> Hint:
    command = build_command("expand", name, redeploy=True)
    return Hint(
        "add the node to the declaration if it is not there, and redeploy it on the master: ",
        command,
    )


def _accept_and_ping(keys: Keys, ping: RepeatedJob, name: str, fingerprint: str) -> Pending | None:
    """Accept the key if it is pending, then ping the minion. Return None once it responds."""
    directory = _verify_stored_key(keys, name, fingerprint)
    is_accepted = directory == ACCEPTED
    if directory in ACCEPTABLE:
        log.debug("minion %s: accepting its key from %s", name, directory)
        is_accepted = keys.accept(name)
    if not is_accepted:
        command = Command(f"salt-key --print {name}")
        message = Hint(f"its key is in {directory} and not accepted; show it with: ", command)
        return Pending([to_notice(message)])
    returns = ping.read_late_returns([name]) or ping.send([name])
    if name not in returns or returns[name].value is not True:
        return Pending([to_notice("the minion does not respond to test.ping")])
    return None


def _verify_stored_key(keys: Keys, name: str, host_fingerprint: str) -> str:
    """Return the directory of the master's key, or raise ConflictError if it is not the host's."""
    directory, public_key = keys.public_key(name) or ("no directory", "")
    stored_fingerprint = compute_fingerprint(public_key)
    if not public_key or stored_fingerprint == host_fingerprint:
        return directory
    deletion = Command(f"salt-key --delete {name}")
    if directory == HELD:
        deletion = build_command("remove_node", name, force=True)
    raise ConflictError(
        f"the key in {directory} has the fingerprint {stored_fingerprint}, but the host shows"
        f" {host_fingerprint} over SSH",
        code="minion-key-mismatch",
        node=name,
        hint=Hint(
            "if the host was reinstalled, delete the old key on the master: ",
            deletion,
            "; then run the same command again; otherwise find out which other machine"
            " uses this minion ID",
        ),
        log="/var/log/salt/master",
    )
