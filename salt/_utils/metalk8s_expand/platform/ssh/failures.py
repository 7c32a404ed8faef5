"""The causes of SSH failures, each with a hint for the operator.

The names of the causes are public, so a new one must also be added to the documentation. The hints
are templates, which ``SSHFailure.format_hint`` fills in.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field

from metalk8s_expand.platform.hints import Command, Hint, Text, build_command
from metalk8s_expand.platform.ssh.target import Target

SSHD_LOG = Hint(Command("journalctl --unit ssh --unit sshd"), " on the host")
# MetalK8s mounts this directory of the bootstrap node read-only into its Salt master.
READ_ONLY_DIRECTORY = "/etc/metalk8s/"

# The last matching rule wins, so the name sorts after the files that the host already has.
_SUDOERS_FILE = "/etc/sudoers.d/zz-metalk8s-expand"
_APPEND_TO_SUDOERS = f">> {_SUDOERS_FILE} && chmod 440 {_SUDOERS_FILE}"
_ALLOW_SUDO = Hint(
    "as root on the host, let {user} run every command with sudo and without a password: ",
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
    "if it matches, put ssh:host_key in the pillar as printed on the master by: ",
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
        "correct ssh:host in the pillar, or add the name to DNS; test it on the master: ",
        Command("getent hosts {host}"),
    ),
    "no-route": Hint(
        "check that the host is up, that its address in the pillar is right, and that no firewall"
        " rejects port {port}; show the route on the bootstrap node: ",
        Command("ip route get {host}"),
    ),
    "connection-refused": Hint(
        "if sshd does not use port {port}, correct ssh:port in the pillar; otherwise start it on"
        " the host: ",
        Command("systemctl enable --now sshd"),
    ),
    "time-out": (
        "check that the host is up, that its address in the pillar is right, and that no firewall"
        " drops connections to port {port}"
    ),
    "banner-time-out": Hint(
        "check on the host that port {port} belongs to sshd: ",
        Command("ss -ltnp sport = :{port}"),
        "; if it does not, correct ssh:port in the pillar; if it does, check the host's load and"
        " memory",
    ),
    "not-ssh": Hint(
        "set ssh:port in the pillar to the port of sshd; show it on the host: ",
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
        " pillar as ssh:host_key"
    ),
    "key-file-missing": (
        "correct ssh:key_path in the pillar, or copy the private key to {key} on {key_machine}"
    ),
    "key-file-unreadable": "on {key_machine}, let the user that runs the Salt master read {key}",
    "key-file-mode": Hint("restrict the file on {key_machine}: ", Command("chmod 600 {key}")),
    "key-file-passphrase": Hint(
        "Salt cannot enter a passphrase, so set ssh:key_path to a key without one, or remove it on"
        " {key_machine}: ",
        Command("ssh-keygen -p -N '' -f {key}"),
    ),
    "key-file-invalid": (
        "set ssh:key_path in the pillar to a private key in OpenSSH or PEM format, not to its .pub"
        " file"
    ),
    "key-refused-or-user-unknown": Hint(
        "if {user} is the wrong account, correct ssh:user in the pillar; otherwise ",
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
