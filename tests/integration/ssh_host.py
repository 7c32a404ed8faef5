"""A host with a real sshd that a test may administer as root, with the usual commands.

It has its own /etc, home directories and temporary directories in a mount namespace, so those
commands change nothing on this machine.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.integration.sshd import FIRST_UID, SSHD, keygen, wait_for_port
from tests.ports import free_port
from tests.timing import GENEROUS_S

USER = "deploy"
# What sshd, PAM, sudo and the tools for accounts need from the machine's /etc.
COPIED = ("alternatives", "ld.so.cache", "login.defs", "pam.d", "security", "shells")
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"


class SshHost:
    """A host on 127.0.0.1 on which root and ``USER`` accept the master's ``key``."""

    def __init__(self, key: Path) -> None:
        # The host replaces /tmp, and its accounts must be able to read this directory.
        self.base = Path(tempfile.mkdtemp(prefix="metalk8s-expand-host-", dir="/run"))
        self.base.chmod(0o755)
        self.port = free_port()
        self._write_files(Path(f"{key}.pub").read_text())
        self._process = self._start()

    @property
    def host_key(self) -> str:
        return " ".join((self.base / "etc/ssh/ssh_host_ed25519_key.pub").read_text().split()[:2])

    def run(self, command: str, stdin: str = "") -> str:
        """Run a shell command as root on the host, and return its output."""
        result = subprocess.run(
            ["nsenter", f"--mount=/proc/{self._process.pid}/ns/mnt", "bash", "-ec", command],
            input=stdin,
            capture_output=True,
            text=True,
            env={"PATH": PATH},
            timeout=GENEROUS_S,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    def configure(self, *lines: str) -> None:
        """Restart sshd with these lines, which take precedence over its default configuration."""
        self._stop()
        (self.base / "etc/ssh/changes.conf").write_text("\n".join([*lines, ""]))
        self._process = self._start()

    def remove(self) -> None:
        self._stop()
        shutil.rmtree(self.base)

    def _stop(self) -> None:
        self._process.terminate()
        self._process.wait(GENEROUS_S)

    def _start(self) -> subprocess.Popen[bytes]:
        Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
        script = f"""
            mount --bind {sys.base_prefix} {self.base}/python
            mount --bind {self.base}/etc /etc
            mount -t tmpfs -o size=32m tmpfs /tmp
            mount -t tmpfs -o size=32m tmpfs /var/tmp
            exec {SSHD} -D -e
        """
        with (self.base / "log").open("ab") as log:
            process = subprocess.Popen(
                ["unshare", "--mount", "sh", "-ec", script], stdout=log, stderr=log, cwd="/"
            )
        wait_for_port(self.port, process, self.base / "log")
        return process

    def _write_files(self, public_key: str) -> None:
        base = self.base
        files = {
            "etc/passwd": (
                f"root:x:0:0::{base}/home/root:/bin/sh\n"
                f"{USER}:x:{FIRST_UID}:65534::{base}/home/{USER}:/bin/bash\n"
                f"sshd:x:{FIRST_UID + 1}:65534::/run/sshd:/usr/sbin/nologin\n"
            ),
            "etc/shadow": f"root:*:19000:0:99999:7:::\n{USER}:*:19000:0:99999:7:::\n",
            "etc/group": "root:x:0:\nnogroup:x:65534:\n",
            "etc/hosts": f"127.0.0.1 localhost {subprocess.getoutput('hostname')}\n",
            "etc/nsswitch.conf": "passwd: files\ngroup: files\nshadow: files\nhosts: files\n",
            "etc/sudoers": "root ALL=(ALL) ALL\n@includedir /etc/sudoers.d\n",
            "etc/sudoers.d/README": "",
            "etc/pam.d/sshd": "account required pam_unix.so\nsession required pam_permit.so\n",
            "etc/ssh/changes.conf": "",
            "etc/ssh/sshd_config": (
                f"Include changes.conf\nListenAddress 127.0.0.1:{self.port}\nPidFile none\n"
                "HostKey /etc/ssh/ssh_host_ed25519_key\nKexAlgorithms curve25519-sha256\n"
                f"StrictModes no\nUsePAM yes\nSetEnv PATH={base}/bin\n"
            ),
            "home/root/.ssh/authorized_keys": public_key,
            f"home/{USER}/.ssh/authorized_keys": public_key,
        }
        for directory in ("etc", "bin", "python"):
            (base / directory).mkdir()
        existing = [f"/etc/{name}" for name in COPIED if Path("/etc", name).exists()]
        subprocess.run(["cp", "-a", *existing, base / "etc"], check=True, timeout=GENEROUS_S)
        for name, text in files.items():
            (base / name).parent.mkdir(parents=True, exist_ok=True)
            (base / name).write_text(text)
        keygen(base / "etc/ssh/ssh_host_ed25519_key")
        python = Path(sys.executable).resolve().relative_to(sys.base_prefix)
        (base / "bin/python3").symlink_to(base / "python" / python)
        (base / "bin/sudo").symlink_to("/usr/bin/sudo")
