"""Recognize the messages of OpenSSH, PAM and login shells that identify why a login failed.

Only failures that nothing else reveals are recognized this way. If a message changes in a later
version, the caller falls back to a more general diagnosis.
"""

from __future__ import annotations

import re
from dataclasses import replace

from metalk8s_expand.platform.hints import Command, Hint, Text
from metalk8s_expand.platform.ssh.failures import AUTHORIZE_KEY, SSHFailure

KEY_REFUSED = "key-refused-or-user-unknown"
NO_COMMON_ALGORITHM = "no-common-algorithm"
NO_COMMAND = "shell-runs-no-command"

_NO_ALGORITHM = re.compile(r"no matching ([\w ]+) found\. Their offer: (\S{1,300})")
_PERMISSION_DENIED = re.compile(r"Permission denied \(([\w,@.-]*)\)")
_TOO_MANY_FAILURES = "Too many authentication failures"
_ACCOUNT_EXPIRED = re.compile(r"account has expired", re.IGNORECASE)
_PASSWORD_EXPIRED = re.compile(r"Password change required|password has expired", re.IGNORECASE)
_NOLOGIN_SHELL = "This account is currently not available"
# Cloud images put a command that prints this into root's authorized_keys.
_OTHER_USER = re.compile(r'Please login as the user "([\w.-]{1,32})"')
# What sshd sends instead of its banner when it drops a connection.
_THROTTLED = (b"Exceeded MaxStartups", b"Not allowed at this time")

ROOT_KEY_HINT = Hint(
    AUTHORIZE_KEY,
    "; if the key is already there, check on the host that root may log in: ",
    Command("sshd -T | grep permitrootlogin"),
    "; if not, set ssh:user to another account and ssh:sudo to true",
)
_THROTTLED_HINT = (
    "run the same command again; if it fails again, look in sshd's log for MaxStartups or"
    " penalties, and raise that limit in /etc/ssh/sshd_config or stop the clients that exhaust it"
)
_JUMP_HOST_BUSY_HINT = (
    "lower metalk8s_expand:ssh_parallel in the pillar to less than the jump host's MaxStartups"
    " (10 by default), or raise that limit in its /etc/ssh/sshd_config"
)
_TEST_JUMP_HOST = Hint("test it on the master: ", Command("{login_command} true"))
# The messages of the ssh process that connects to a jump host, and the hint for each.
_JUMP_HOST_HINTS: tuple[tuple[str, Text], ...] = (
    (
        r"open failed: administratively prohibited",
        "the jump host does not forward the connection; allow it with AllowTcpForwarding and"
        " PermitOpen in the jump host's /etc/ssh/sshd_config",
    ),
    (
        r"open failed: connect failed: Connection refused",
        Hint(
            "the jump host works, but the host refuses the connection; if sshd does not use port"
            " {port}, correct ssh:port in the pillar; otherwise start it on the host: ",
            Command("systemctl enable --now sshd"),
        ),
    ),
    (
        r"open failed: connect failed",
        "the jump host works, but cannot reach {host}; check that the host is up, that its address"
        " in the pillar is right, and that no firewall blocks port {port}",
    ),
    (
        r"Host key verification failed",
        "verify the jump host's own host key, and store it in the known_hosts file that the"
        " master's ssh configuration uses for the jump host; ssh:host_key does not apply to it",
    ),
    (
        r"Permission denied \(",
        Hint(
            "the jump host rejects the login; set User and IdentityFile for it in the master's ssh"
            " configuration, because ssh:user and ssh:key_path do not apply to it; ",
            _TEST_JUMP_HOST,
        ),
    ),
    (
        r"ssh: (Could not resolve hostname|connect to host)",
        Hint(
            "the jump host cannot be reached; check that it is up, and its HostName and Port in"
            " the master's ssh configuration; ",
            _TEST_JUMP_HOST,
        ),
    ),
    # The ssh process for the host itself calls its peer UNKNOWN.
    (r"Connection (closed|reset) by (?!UNKNOWN)\S+ port", _JUMP_HOST_BUSY_HINT),
)


def recognize_login_failure(output: str, user: str) -> SSHFailure | None:
    """Return why a login failed if ssh's ``output`` names a reason other than an unauthorized key.

    OpenSSH prints most of these messages only with ``LogLevel=INFO`` or higher.
    """
    if match := _NO_ALGORITHM.search(output):
        message = f"the master and the host have no {match[1]} in common; sshd offers {match[2]}"
        return SSHFailure(NO_COMMON_ALGORITHM, message)
    if _ACCOUNT_EXPIRED.search(output):
        # PAM reports an account that is inactive because of an old password in the same words.
        command = "chage --expiredate -1 --inactive -1 {user}"  # codespell:ignore chage
        hint = Hint("as root on the host, reactivate it: ", Command(command))
        return SSHFailure(KEY_REFUSED, f"the account {user} has expired", hint)
    match = _PERMISSION_DENIED.search(output)
    if match and "publickey" not in match[1].split(","):
        return SSHFailure(
            KEY_REFUSED,
            f"sshd does not let {user} log in with a key alone",
            Hint(
                "if the host's security policy permits it, exempt this account by adding the lines"
                ' "Match User {user}", "PubkeyAuthentication yes" and "AuthenticationMethods'
                ' publickey" to the end of its /etc/ssh/sshd_config; then apply them on the host: ',
                Command("systemctl reload sshd"),
            ),
        )
    return None


def is_key_rejected(output: str) -> bool:
    return _TOO_MANY_FAILURES in output or _PERMISSION_DENIED.search(output) is not None


def explain_missing_command(message: str, output: str) -> SSHFailure:
    """Return the failure for a login that ran no command, with a hint that fits its ``output``."""
    if _PASSWORD_EXPIRED.search(output):
        hint = Hint(
            "the password of {user} has expired; set a new one as root on the host: ",
            Command("passwd {user}"),
        )
    elif _NOLOGIN_SHELL in output:
        hint = Hint(
            "set ssh:user to an account with a login shell, or give {user} one as root on the"
            " host: ",
            Command("usermod --shell /bin/bash {user}"),
        )
    elif match := _OTHER_USER.search(output):
        hint = Hint("in the pillar, set ssh:user to {other_user} and ssh:sudo to true")
        return SSHFailure(NO_COMMAND, message, hint, {"other_user": match[1]})
    else:
        return SSHFailure(NO_COMMAND, message)
    return SSHFailure(NO_COMMAND, message, hint)


def recognize_throttling(endpoint: str, received: bytes) -> SSHFailure | None:
    """Return a failure if ``received`` is sshd's notice that it takes no more connections."""
    for notice in _THROTTLED:
        if received.startswith(notice):
            message = f"sshd at {endpoint} drops new connections: {notice.decode()}"
            return SSHFailure("connection-closed", message, _THROTTLED_HINT)
    return None


def add_jump_host_hint(failure: SSHFailure, output: str) -> SSHFailure:
    """Return the failure with a hint for the jump host's error in ``output``, if there is one."""
    for pattern, hint in _JUMP_HOST_HINTS:
        if re.search(pattern, output):
            return replace(failure, hint=hint)
    return failure
