"""The causes of SSH failures, each with a hint for the operator.

The names of the causes are public, so a new one must also be added to the documentation. The hints
are templates, which ``SSHFailure.format_hint`` fills in.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from metalk8s_expand.platform.messages import Command, Hint, Text, build_command
from metalk8s_expand.platform.ssh.target import Target

SSHD_LOG = Hint(Command("journalctl --unit ssh --unit sshd"), " on the host")
# MetalK8s mounts this directory of the bootstrap node read-only into its Salt master.
READ_ONLY_DIRECTORY = "/etc/metalk8s/"

# The last matching rule wins, so the name sorts after the files that the host already has.
_SUDOERS_FILE = "/etc/sudoers.d/zz-metalk8s-expand"
_APPEND_TO_SUDOERS = f">> {_SUDOERS_FILE} && chmod 440 {_SUDOERS_FILE}"
_ALLOW_SUDO = Hint(
    "as root on the host, give {user} passwordless sudo for every command: ",
    Command(f"echo {{user}} 'ALL=(ALL) NOPASSWD:ALL' {_APPEND_TO_SUDOERS}"),
)
_SILENCE_SHELL = (
    "on the host, find the command that prints this in ~{user}/.bashrc, /etc/bashrc or"
    " /etc/profile.d, and remove it or limit it to interactive shells, because it breaks salt-ssh"
)
PRINT_FINGERPRINTS = Command("cat /etc/ssh/ssh_host_*.pub | ssh-keygen -lf -")
_COMPARE_FINGERPRINT = Hint("compare the fingerprint on the host's console: ", PRINT_FINGERPRINTS)
AUTHORIZE_KEY = Hint(
    "add the master's public key to ~{user}/.ssh/authorized_keys on the host; print it on"
    " {key_machine}: ",
    Command("ssh-keygen -y -f {key}"),
)
_DECLARE_KEY = Hint(
    "if it matches, put ssh:host_key in the declaration as printed on the master by: ",
    Command("{host_keys_command}"),
)

HINTS: Mapping[str, Text] = {
    "openssh-missing": (
        "install the OpenSSH client on the Salt master (package openssh-clients or openssh-client)"
    ),
    "options-refused": (
        "correct the option that OpenSSH names, in the master's ssh_options, ~/.ssh/config or"
        " /etc/ssh/ssh_config"
    ),
    "name-does-not-resolve": Hint(
        "correct ssh:host in the declaration, or add the name to DNS; test it on the master: ",
        Command("getent hosts {host}"),
    ),
    "no-route": Hint(
        "check that the host is up, that its address in the declaration is right, and that no"
        " firewall rejects port {port}; show the route on the bootstrap node: ",
        Command("ip route get {host}"),
    ),
    "connection-refused": Hint(
        "if sshd does not use port {port}, correct ssh:port in the declaration; otherwise start it"
        " on the host: ",
        Command("systemctl enable --now sshd"),
    ),
    "time-out": (
        "check that the host is up, that its address in the declaration is right, and that no"
        " firewall drops connections to port {port}"
    ),
    "banner-time-out": Hint(
        "check on the host that port {port} belongs to sshd: ",
        Command("ss -ltnp sport = :{port}"),
        "; if it does not, correct ssh:port in the declaration; if it does, check the host's load"
        " and memory",
    ),
    "not-ssh": Hint(
        "set ssh:port in the declaration to the port of sshd; show it on the host: ",
        Command("sshd -T | grep -w ^port"),
    ),
    "connection-closed": (
        "read sshd's log; if it does not mention the connection, check for a firewall or fail2ban"
    ),
    "no-common-algorithm": (
        "enable a current algorithm in the host's /etc/ssh/sshd_config or crypto policy, or allow"
        " one that the host offers in the master's ~/.ssh/config"
    ),
    "host-key-unknown": Hint(_COMPARE_FINGERPRINT, "; ", _DECLARE_KEY),
    "host-key-changed": Hint(
        "the host was reinstalled, or another machine has its address; ",
        _COMPARE_FINGERPRINT,
        "; ",
        _DECLARE_KEY,
    ),
    "host-key-revoked": (
        "replace the host's key, which known_hosts marks as revoked, and put the new one in the"
        " declaration as ssh:host_key"
    ),
    "key-file-missing": (
        "correct ssh:key_path in the declaration, or copy the private key to {key} on {key_machine}"
    ),
    "key-file-unreadable": "on {key_machine}, let the user that runs the Salt master read {key}",
    "key-file-mode": Hint("restrict the file on {key_machine}: ", Command("chmod 600 {key}")),
    "key-file-passphrase": Hint(
        "Salt cannot enter a passphrase, so set ssh:key_path to a key without one, or remove it on"
        " {key_machine}: ",
        Command("ssh-keygen -p -N '' -f {key}"),
    ),
    "key-file-invalid": (
        "set ssh:key_path in the declaration to a private key in OpenSSH or PEM format, not to its"
        " .pub file"
    ),
    "key-refused-or-user-unknown": Hint(
        "if {user} is the wrong account, correct ssh:user in the declaration; otherwise ",
        AUTHORIZE_KEY,
        "; if the key is already there, sshd's log has the reason",
    ),
    "connection-lost": "run the same command again; if it fails again, read sshd's log",
    "key-exchange-time-out": Hint(
        "test on the bootstrap node whether large packets get through: ",
        Command("ping -c 3 -M do -s 1472 {host}"),
        "; if they do not, correct the MTU of the hosts or the network; otherwise check the host's"
        " load",
    ),
    "login-time-out": Hint(
        "log in from the master to see what hangs (shell startup files, the home directory, PAM or"
        " DNS): ",
        Command("{login_command} -v true"),
    ),
    "command-time-out": Hint(
        "log in from the master, and check the host's load and whether python3 or sudo hangs: ",
        Command("{login_command}"),
    ),
    # Used only if a login through a proxy did not reach the host's sshd.
    "ssh-failed": Hint(
        "check from the master that the proxy and the host are up: ",
        Command("{login_command} -v true"),
        "; if {host} needs no proxy, remove it from the master's ssh configuration",
    ),
    "shell-runs-no-command": Hint(
        "on the host, remove any ForceCommand for {user} from sshd_config and any command= from"
        " authorized_keys, and check the login shell: ",
        Command("getent passwd {user}"),
    ),
    "shell-noise": _SILENCE_SHELL,
    "output-flood": _SILENCE_SHELL,
    "no-python": Hint(
        "install Python 3 on the host, on RHEL or Rocky Linux with: ",
        Command("dnf install python3"),
    ),
    "python-too-old": (
        "install a newer Python on the host, and make it the python3 in the PATH of {user}"
    ),
    "no-temporary-space": Hint(
        "free up space in {directory} on the host; list what uses it: ",
        Command("du -ahx {directory} | sort -h"),
    ),
    "no-sudo": "install sudo on the host, or set ssh:user to root and ssh:sudo to false",
    "sudo-needs-password": _ALLOW_SUDO,
    "sudo-requires-tty": Hint(
        "as root on the host, let {user} use sudo without a terminal: ",
        Command(f"echo Defaults:{{user}} '!requiretty' {_APPEND_TO_SUDOERS}"),
    ),
    "sudo-refused": _ALLOW_SUDO,
}

# The causes about which sshd's log can say more.
CAUSES_IN_SSHD_LOG = frozenset(
    {
        "banner-time-out",
        "connection-closed",
        "connection-lost",
        "key-refused-or-user-unknown",
        "login-time-out",
        "no-common-algorithm",
        "shell-runs-no-command",
    }
)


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
    "lower metalk8s_expand:ssh_parallel in the declaration to less than the jump host's MaxStartups"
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
            " {port}, correct ssh:port in the declaration; otherwise start it on the host: ",
            Command("systemctl enable --now sshd"),
        ),
    ),
    (
        r"open failed: connect failed",
        "the jump host works, but cannot reach {host}; check that the host is up, that its address"
        " in the declaration is right, and that no firewall blocks port {port}",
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


@dataclass(frozen=True)
class SSHFailure:
    """The diagnosis of a failed SSH connection or command."""

    # A key of ``HINTS``.
    cause: str
    # What was observed, for the error message.
    message: str
    # Replaces the template in ``HINTS`` if more is known than the cause says.
    hint: Text = ""
    # Additional values for the template. Text from a host goes here, never into the template.
    values: Mapping[str, str] = field(default_factory=dict)

    def format_hint(self, target: Target) -> Hint:
        """Return the hint, filled in with the target's settings, which are quoted for a shell."""
        key = target.key_path or "~/.ssh/id_rsa"
        words = {"host": target.host, "user": target.user, "directory": "/tmp", **self.values}
        login = ["ssh", "-p", str(target.port), f"{target.user}@{target.host}"]
        if target.key_path:
            login[1:1] = ["-i", target.key_path]
        is_read_only = key.startswith(READ_ONLY_DIRECTORY)
        values = {
            "port": target.port,
            "key": shlex.quote(key) if target.key_path else key,
            "key_machine": "the bootstrap node" if is_read_only else "the master",
            "login_command": shlex.join(login),
            "host_keys_command": build_command("host_keys", target.name).text,
            **{name: shlex.quote(word) for name, word in words.items()},
        }
        template = Hint(self.hint or HINTS[self.cause])
        return template.transform(lambda text: text.format_map(values))


# Recognize the messages of OpenSSH, PAM and login shells that identify why a login failed.
#
# Only failures that nothing else reveals are recognized this way. If a message changes in a later
# version, the caller falls back to a more general diagnosis.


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
        hint = Hint("in the declaration, set ssh:user to {other_user} and ssh:sudo to true")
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
