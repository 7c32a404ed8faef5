"""The table of SSH failures: how each shows, its documented cause, and what to do about it."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from metalk8s_expand.platform.messages import Command, Hint, Text, build_command
from metalk8s_expand.platform.ssh.target import Target

SSHD_LOG = Hint(Command("journalctl --unit ssh --unit sshd"), " on the host")
PRINT_FINGERPRINTS = Command("cat /etc/ssh/ssh_host_*.pub | ssh-keygen -lf -")
# MetalK8s mounts this directory of the bootstrap node read-only into its Salt master.
READ_ONLY_DIRECTORY = "/etc/metalk8s/"
KEY_REFUSED = "key-refused-or-user-unknown"
# The line that we add to the output of an ssh that we had to kill.
KILLED = "gave up after"


class LoginStage(Enum):
    """Where a login ended. The value opens the error message."""

    START = "OpenSSH did not try to connect"
    CONNECT = "cannot connect"
    PROXY = "the master's proxy or jump host did not reach the host's sshd"
    BANNER = "the port accepts the connection, but sends no SSH banner"
    KEY_EXCHANGE = "sshd responds, but the key exchange failed"
    HOST_KEY = "the host's key is not trusted"
    KEY_FILE = "the master's private key cannot be used"
    LOGIN = "sshd responds, but the login failed"
    SESSION = "sshd accepted the login, but the command did not finish"
    SHELL = "the login shell did not run the command"


class Symptom(NamedTuple):
    cause: str
    # A template for ``SSHFailure.format_hint``. If it is empty, the cause's general hint applies.
    hint: Text
    # Without a stage, the caller detects the failure itself.
    stage: LoginStage | None = None
    # What to search the stage's output for. Named groups become values of the template.
    pattern: str = ""


def _suggest(text: str, command: str) -> Hint:
    return Hint(f"{text}: ", Command(command))


def _add_sudo_rule(purpose: str, rule: str) -> Hint:
    # The last matching rule wins, so the name sorts after the files that the host already has.
    path = "/etc/sudoers.d/zz-metalk8s-expand"
    return _suggest(f"as root on the host, {purpose}", f"echo {rule} >> {path} && chmod 440 {path}")


_ALLOW_SUDO = _add_sudo_rule("give {user} passwordless sudo", "{user} 'ALL=(ALL) NOPASSWD:ALL'")
_CHECK_HOST = "check that the host is up at {host}, and that no firewall blocks port {port}"
_START_SSHD = _suggest(
    "correct ssh:port in the declaration, or start sshd on the host", "systemctl enable --now sshd"
)
_DECLARE_KEY = Hint(
    "compare the fingerprint on the host's console: ",
    PRINT_FINGERPRINTS,
    "; if it matches, put ssh:host_key in the declaration as printed on the master by: ",
    Command("{host_keys_command}"),
)
_SILENCE_SHELL = "on the host, remove what prints this from ~{user}/.bashrc or /etc/profile.d"

# The first row that matches at a stage wins. The last hint of a cause is its general one.
#
# A removal takes name-does-not-resolve, options-refused, time-out, no-route and ssh-failed as
# signs of a dead host. They need evidence in the log, and must not appear after the stage PROXY.
FAILURES = (
    Symptom("openssh-missing", "install openssh-clients or openssh-client on the Salt master"),
    Symptom(
        "name-does-not-resolve",
        _suggest("correct ssh:host in the declaration, or add it to DNS", "getent hosts {host}"),
        LoginStage.START,
        rf"Could not resolve hostname|^debug\d: resolv(ing|e_host).*\s+{KILLED}",
    ),
    Symptom("login-time-out", "", LoginStage.START, KILLED),
    Symptom(
        "options-refused",
        "correct what OpenSSH names, in the master's ssh_options or ssh configuration",
        LoginStage.START,
        r"^(?!debug)\S",
    ),
    # Of several addresses, the one that shows most life counts.
    Symptom("connection-refused", _START_SSHD, LoginStage.CONNECT, "Connection refused"),
    Symptom(
        "time-out",
        _CHECK_HOST,
        LoginStage.CONNECT,
        "Connection timed out"
        # These come from a firewall rule or a route that fences the host.
        r"|port \d+: (Operation not permitted|Permission denied|Invalid argument)",
    ),
    Symptom(
        "no-route",
        _suggest(f"{_CHECK_HOST}; show the route on the bootstrap node", "ip route get {host}"),
        LoginStage.CONNECT,
        r"to address (?P<host>\S+) port \d+: (No route|Network is|Host is down|Cannot assign)",
    ),
    Symptom("login-time-out", "", LoginStage.CONNECT, KILLED),
    Symptom(
        "ssh-failed",
        _START_SSHD,
        LoginStage.PROXY,
        "open failed: connect failed: Connection refused",
    ),
    Symptom("ssh-failed", _CHECK_HOST, LoginStage.PROXY, "open failed: connect failed"),
    Symptom(
        "ssh-failed",
        "lower ssh_parallel in the declaration to less than the jump host's MaxStartups",
        LoginStage.PROXY,
        # The ssh for the host itself calls its peer UNKNOWN.
        r"Connection (closed|reset) by (?!UNKNOWN)\S+ port",
    ),
    Symptom(
        "ssh-failed",
        "check that the jump host is up and forwards TCP, and that the master's ssh configuration"
        " has its user, key and host key, which do not come from the declaration",
        LoginStage.PROXY,
    ),
    Symptom(
        "connection-closed", "", LoginStage.BANNER, "Exceeded MaxStartups|Not allowed at this time"
    ),
    Symptom(
        "banner-time-out",
        _suggest("check the host's load, and that the port is sshd's", "ss -ltnp sport = :{port}"),
        LoginStage.BANNER,
        f"timed out during banner exchange|{KILLED}",
    ),
    Symptom(
        "not-ssh",
        _suggest("set ssh:port to the port that the host shows", "sshd -T | grep -w ^port"),
        LoginStage.BANNER,
        "banner line",
    ),
    Symptom(
        "no-common-algorithm",
        "enable a current algorithm in the host's sshd_config or crypto policy",
        LoginStage.KEY_EXCHANGE,
        "Unable to negotiate",
    ),
    Symptom(
        "key-exchange-time-out",
        _suggest("test the network's MTU on the bootstrap node", "ping -c 3 -M do -s 1472 {host}"),
        LoginStage.KEY_EXCHANGE,
        f"timed out|{KILLED}",
    ),
    Symptom(
        "host-key-revoked",
        "replace the host's key, and put the new one in the declaration as ssh:host_key",
        LoginStage.HOST_KEY,
        "REVOKED HOST KEY",
    ),
    Symptom(
        "host-key-changed",
        Hint("the host was reinstalled, or another machine has its address; ", _DECLARE_KEY),
        LoginStage.HOST_KEY,
        # OpenSSH also warns if it only knows keys of other types, which proves no change.
        r"(?s)found key type (\S+) in file.*The fingerprint for the \1 key sent",
    ),
    Symptom("host-key-unknown", _DECLARE_KEY, LoginStage.HOST_KEY),
    Symptom(
        "key-file-missing",
        "correct ssh:key_path, or copy the private key to {key} on {key_machine}",
        LoginStage.KEY_FILE,
        ": (No such file or|Not a) directory",
    ),
    Symptom(
        "key-file-unreadable",
        "on {key_machine}, let the user that runs the Salt master read {key}",
        LoginStage.KEY_FILE,
        ": Permission denied",
    ),
    Symptom(
        "key-file-mode",
        _suggest("restrict the file on {key_machine}", "chmod 600 {key}"),
        LoginStage.KEY_FILE,
        ": bad permissions",
    ),
    Symptom(
        "key-file-passphrase",
        _suggest(
            "set ssh:key_path to a key without a passphrase, or remove it on {key_machine}",
            "ssh-keygen -p -N '' -f {key}",
        ),
        LoginStage.KEY_FILE,
        ": incorrect passphrase",
    ),
    Symptom(
        "key-file-invalid",
        "set ssh:key_path to a private key, not a .pub file",
        LoginStage.KEY_FILE,
    ),
    Symptom(
        KEY_REFUSED,
        _suggest(
            "as root on the host, reactivate the account",
            "chage --expiredate -1 --inactive -1 {user}",  # codespell:ignore chage
        ),
        LoginStage.LOGIN,
        "(?i)account has expired",
    ),
    Symptom(
        KEY_REFUSED,
        'let {user} log in with a key alone: end the host\'s sshd_config with "Match User {user}",'
        ' "PubkeyAuthentication yes" and "AuthenticationMethods publickey", and reload sshd',
        LoginStage.LOGIN,
        r"Permission denied \((?![\w,@.-]*publickey)",
    ),
    Symptom(
        KEY_REFUSED,
        _suggest(
            "correct ssh:user in the declaration, or add the master's public key to"
            " ~{user}/.ssh/authorized_keys on the host; print it on {key_machine}",
            "ssh-keygen -y -f {key}",
        ),
        LoginStage.LOGIN,
        r"Permission denied \(|Too many authentication failures",
    ),
    Symptom(
        "login-time-out",
        _suggest("log in from the master to see what hangs", "{login_command} -v true"),
        LoginStage.LOGIN,
        f"timed out|{KILLED}",
    ),
    Symptom("connection-closed", "look in sshd's log for MaxStartups, or for a ban of the master"),
    Symptom("login-time-out", "", LoginStage.SESSION, KILLED),
    Symptom("shell-runs-no-command", "", LoginStage.SESSION, "^debug1: Exit status 255"),
    Symptom("connection-lost", "run the same command again", LoginStage.SESSION),
    Symptom(
        "command-time-out",
        _suggest("log in, and check the load and whether python3 or sudo hangs", "{login_command}"),
    ),
    Symptom(
        "shell-runs-no-command",
        _suggest("set a new password as root on the host", "passwd {user}"),
        LoginStage.SHELL,
        "(?i)Password change required|password has expired",
    ),
    Symptom(
        "shell-runs-no-command",
        "in the declaration, set ssh:user to {other_user} and ssh:sudo to true",
        LoginStage.SHELL,
        # Cloud images put a command that prints this into root's authorized_keys.
        r'Please login as the user "(?P<other_user>[\w.-]{1,32})"',
    ),
    Symptom(
        "shell-runs-no-command",
        _suggest(
            "on the host, give {user} a login shell and no forced command", "getent passwd {user}"
        ),
        LoginStage.SHELL,
    ),
    Symptom("shell-noise", _SILENCE_SHELL),
    Symptom("output-flood", _SILENCE_SHELL),
    Symptom("no-python", _suggest("install Python 3 on the host", "dnf install python3")),
    Symptom("python-too-old", "on the host, make a newer Python the python3 in the PATH of {user}"),
    Symptom(
        "no-temporary-space",
        _suggest("free up space on the host; list what uses it", "du -ahx {directory} | sort -h"),
    ),
    Symptom("no-sudo", "install sudo on the host, or set ssh:user to root and ssh:sudo to false"),
    Symptom("sudo-needs-password", _ALLOW_SUDO),
    Symptom("sudo-requires-tty", _add_sudo_rule("exempt {user}", "Defaults:{user} '!requiretty'")),
    Symptom("sudo-refused", _ALLOW_SUDO),
)
HINTS = {row.cause: row.hint for row in FAILURES if row.hint}


@dataclass(frozen=True)
class SSHFailure:
    # A key of ``HINTS``.
    cause: str
    message: str
    # A template that replaces the cause's general hint.
    hint: Text = ""
    # Further values for the template. Text from a host goes here, never into the template.
    values: Mapping[str, str] = field(default_factory=dict)

    def format_hint(self, target: Target) -> Hint:
        """Fill in the hint with the target's settings, quoted for a shell."""
        identity = ["-i", target.key_path] if target.key_path else []
        login = ["ssh", *identity, "-p", str(target.port), f"{target.user}@{target.host}"]
        words = {"host": target.host, "user": target.user, "directory": "/tmp", **self.values}
        is_mounted = target.key_path.startswith(READ_ONLY_DIRECTORY)
        values = {
            **{name: shlex.quote(word) for name, word in words.items()},
            "port": target.port,
            "key": shlex.quote(target.key_path) if target.key_path else "~/.ssh/id_rsa",
            "key_machine": "the bootstrap node" if is_mounted else "the master",
            "login_command": shlex.join(login),
            "host_keys_command": build_command("host_keys", target.name).text,
        }
        return Hint(self.hint or HINTS[self.cause]).transform(lambda text: text.format_map(values))


def recognize(stage: LoginStage, output: str, message: str) -> SSHFailure:
    """Look ``output`` up in the table. What it does not list is no sign of a dead host."""
    for row in FAILURES:
        if row.stage is stage and (match := re.search(row.pattern, output, re.MULTILINE)):
            return SSHFailure(row.cause, message, row.hint, match.groupdict())
    return SSHFailure("connection-closed", message)
