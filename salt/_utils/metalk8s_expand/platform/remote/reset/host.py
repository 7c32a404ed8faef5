"""Access to the host's files, mounts, programs and processes."""

import contextlib
import fcntl
import glob
import os
import re
import signal
import stat
import struct
import subprocess
import time

from metalk8s_expand.platform.remote.reset.paths import DPKG_FILE_LISTS, MANIFESTS, PATHS

ENVIRONMENT = {
    "LC_ALL": "C",
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
}

# The exit codes of ``Host.run`` for a timeout and for a missing program, as in a shell.
EXIT_TIMEOUT = 124
EXIT_NOT_FOUND = 127
MAX_OUTPUT_LENGTH = 200
# One cause, such as a disk that has become read-only, can fail for every file.
MAX_FAILURES = 20
# The ioctl of lsattr, and the flags that keep even root from deleting a file.
FS_IOC_GETFLAGS = 0x80086601
FILE_FLAGS = {0x10: "immutable (chattr +i)", 0x20: "append-only (chattr +a)"}

COMMAND_TIMEOUT_S = 20
# The kernel may need a moment to release an object after the last rule that used it is deleted.
BUSY_TIMEOUT_S = 1

DEFAULT_REQUEST = {
    "mode": "look",
    # The name of the node that the master expects on this host.
    "node": "",
    # The fencing token of the run's lock.
    "epoch": None,
    # The public key of the Salt master that sends the request.
    "master_key": "",
    # The ``identity`` from the inspection in which the master recognized this host as its own.
    "identity": "",
    # The cluster's Pod CIDRs, which the host may not know.
    "pod_networks": (),
    # The directories that the master's salt-ssh uses for the node's SSH user.
    "thin_directories": (),
    # Whether the saltenv that is about to be deployed may rely on ``OS_GRAINS``.
    "keeps_os_grains": True,
    # A directory to use instead of /, for tests.
    "root": "",
    # The time limit for all waits together.
    "seconds": 60,
    # How many seconds containers get to exit after each signal.
    "grace": 5,
}


class RequestRejectedError(Exception):
    """The script refuses to change this host, for example because it is a different node."""


class Host:
    """Access to this host's files, commands and processes, for one request from the Salt master.

    It also collects the messages for the response: what was changed, what was deliberately left in
    place, and what failed.
    """

    def __init__(self, request):
        self.request = dict(DEFAULT_REQUEST, **request)
        self.root = self.request["root"]
        self.deadline = time.monotonic() + self.request["seconds"]
        # What was changed, in order.
        self.changes = []
        # What was deliberately left in place.
        self.left = []
        # The commands that those messages suggest.
        self.suggested_commands = []
        # What should have been changed but could not.
        self.failed = []
        self._package_paths = None

    def add_root(self, path):
        """Prefix an absolute path with ``self.root``, which is empty except in tests."""
        return self.root + path

    def strip_root(self, path):
        return path[len(self.root) :]

    def read(self, path):
        """Return the stripped content of a file, or an empty string if it is unreadable."""
        try:
            with open(self.add_root(path), encoding="utf-8", errors="replace") as stream:
                return stream.read().strip()
        except OSError:
            return ""

    def exists(self, path):
        return os.path.lexists(self.add_root(path))

    def glob(self, pattern):
        """Return the sorted host paths that match a pattern."""
        return [self.strip_root(path) for path in sorted(glob.glob(self.add_root(pattern)))]

    def is_owned_by_package(self, path: str) -> bool:
        """Return whether an installed RPM or Debian package owns a path that is to be deleted.

        Only paths at or below those in ``PATHS`` are known. Symlinks in the parent directories of
        ``path`` must already be resolved, as ``resolve_parent`` does.
        """
        # Listing the files of all packages takes seconds, so it happens only when needed.
        if self._package_paths is None:
            self._package_paths = read_package_paths(self)
        return path in self._package_paths

    def run(self, *arguments, stdin="", timeout_s=COMMAND_TIMEOUT_S):
        """Run a program, and return its exit code and output.

        On success the output is only stdout, since a program may print warnings on stderr at any
        time. On failure it is the error message. As in a shell, the exit code is 127 for a missing
        program and 124 for a timeout.
        """
        try:
            process = subprocess.run(  # noqa: UP022 - Python 3.6 has no capture_output
                arguments,
                input=stdin.encode("utf-8"),
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=dict(os.environ, **ENVIRONMENT),
                timeout=timeout_s,
                check=False,
            )
        except FileNotFoundError:
            return EXIT_NOT_FOUND, arguments[0] + " does not exist"
        except subprocess.TimeoutExpired:
            return EXIT_TIMEOUT, arguments[0] + " timed out"
        output = process.stdout
        if process.returncode and process.stderr.strip():
            output = process.stderr.strip()
        return process.returncode, output.decode("utf-8", "replace").strip()

    def try_delete(self, *arguments):
        """Run a program that deletes a network object. Record a failure, and return False then."""
        code, output = self.run(*arguments)
        if code and not self.wait_until(lambda: self.run(*arguments)[0] == 0, BUSY_TIMEOUT_S):
            command = " ".join(arguments)
            self.failed.append(f"{command}: {truncate_output(output)}; a reboot also removes it")
            return False
        return True

    def record_file_error(self, path: str, error: OSError) -> None:
        """Record a failure with the mount and the flags, which explain what the error does not."""
        if len(self.failed) >= MAX_FAILURES:
            return
        parent = os.path.realpath(os.path.dirname(path))
        facts = [describe_mount(self, path), *describe_flags(path), *describe_flags(parent)]
        failure = f"{self.strip_root(path)}: {error.strerror}"
        self.failed.append("; ".join(filter(None, [failure, *facts])))

    def list_objects(self, *arguments):
        """Run a program that lists network objects, and return its output or an empty string.

        A failure is only noted, because the kernel may not support that kind of object.
        """
        code, output = self.run(*arguments)
        if code not in (0, EXIT_NOT_FOUND):
            command = " ".join(arguments)
            self.left.append(f"anything that {command} failed to list: {truncate_output(output)}")
        return "" if code else output

    def read_output(self, *arguments):
        """Run a program, and return its output, or an empty string if it fails."""
        code, output = self.run(*arguments)
        return output if code == 0 else ""

    def list_mounts(self):
        """Return every mount point, as the kernel reports it."""
        rows = self.read("/proc/self/mountinfo").splitlines()
        return [unescape_mount_path(row.split()[4]) for row in rows]

    def list_pids(self):
        return [int(name) for name in os.listdir(self.add_root("/proc")) if name.isdigit()]

    def find_processes(self, matches):
        """Return the IDs of the processes for which ``matches(cgroups, command_line)`` is true.

        This process, its parent and init are never included.
        """
        pids = []
        for pid in self.list_pids():
            if pid in (os.getpid(), os.getppid(), 1):
                continue
            command_line = self.read(f"/proc/{pid}/cmdline").replace("\0", " ")
            if matches(self.read(f"/proc/{pid}/cgroup"), command_line):
                pids.append(pid)
        return pids

    def wait_until(self, condition, timeout_s):
        """Poll until ``condition()`` is true, and return whether that happened in time.

        The wait ends after ``timeout_s``, or earlier if the script's overall time limit expires.
        """
        deadline = min(time.monotonic() + timeout_s, self.deadline)
        while not condition():
            if time.monotonic() >= deadline:
                return False
            time.sleep(0.1)
        return True


def unescape_mount_path(path):
    """Decode a path from mountinfo or fstab, where a space is written as ``\\040``."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match.group(1), 8)), path)


def describe_mount(host: Host, path: str) -> str:
    fields = find_mount(host, path)
    if not fields:
        return ""
    # After a disk error, only the options of the file system itself say "ro".
    options = f"{fields[-3]}, {fields[5]}, {fields[-1]}"
    return f"it is on the mount {unescape_mount_path(fields[4])} ({options[:MAX_OUTPUT_LENGTH]})"


def find_mount(host: Host, path: str) -> "list[str]":
    """Return the fields of the row of mountinfo that a path is on, if there is one."""
    resolved_path = os.path.realpath(path) + "/"
    found = []
    # A later mount hides the earlier ones at and below its mount point.
    for row in host.read("/proc/self/mountinfo").splitlines():
        point = ensure_root(host, unescape_mount_path(row.split()[4]))
        if resolved_path.startswith(point.rstrip("/") + "/"):
            found = row.split()
    return found


def describe_flags(path):
    try:
        # Opening a device can have side effects.
        if not (os.path.isfile(path) or os.path.isdir(path)):
            return []
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            [flags] = struct.unpack_from("I", fcntl.ioctl(descriptor, FS_IOC_GETFLAGS, bytes(8)))
        finally:
            os.close(descriptor)
    except OSError:
        return []
    return [f"{path} is {name}" for flag, name in FILE_FLAGS.items() if flags & flag]


def format_count(count, singular, plural=""):
    """Format a number with its noun: ``1 route``, ``2 routes``."""
    noun = singular if count == 1 else plural or singular + "s"
    return f"{count} {noun}"


def truncate_output(output):
    return output[-MAX_OUTPUT_LENGTH:]


def resolve_parent(host, path):
    """Return a path with the symlinks in its parent directories resolved, as in the mount table."""
    parent, name = os.path.split(host.add_root(path))
    return os.path.join(os.path.realpath(parent), name)


def read_package_paths(host: Host):
    """Return the paths that an RPM or Debian package owns, among ``PATHS``."""
    code, output = host.run("rpm", "--query", "--all", "--list")
    owned = output.splitlines()
    if code == EXIT_NOT_FOUND:
        owned = []
    elif code:
        # The RPM database is unreadable. Keep at least the one package directory that MetalK8s
        # needs in order to deploy this host again.
        owned = [MANIFESTS]
    for file_list in host.glob(DPKG_FILE_LISTS):
        owned += host.read(file_list).splitlines()
    return {resolve_parent(host, path) for path in owned if path.startswith(PATHS)}


def read_mount_points(host):
    """Return all mount points as a set, prefixed with ``host.root`` (empty outside tests)."""
    return {ensure_root(host, point) for point in host.list_mounts()}


def ensure_root(host, point):
    """Prefix a mount point with ``host.root`` (empty outside tests), unless it already has it."""
    if host.root and point.startswith(host.root):
        return point
    return host.add_root(point)


def kill_all(pids):
    for pid in pids:
        with contextlib.suppress(OSError):
            os.kill(pid, signal.SIGKILL)


def read_network_namespace(host, pid):
    """Return the inode number of a process's network namespace, or None if it has exited."""
    return read_inode(host.add_root(f"/proc/{pid}/ns/net"))


def read_inode(path):
    """Return the inode number of a path, or None if it is inaccessible."""
    try:
        return os.stat(path).st_ino
    except OSError:
        return None


def read_lines(host, path):
    """Return the lines of a file with their line endings, or an empty list if it is unreadable."""
    try:
        with open(host.add_root(path), encoding="utf-8", errors="surrogateescape") as stream:
            return stream.readlines()
    except OSError:
        return []


def replace_lines(host, path, lines):
    """Atomically rewrite a file, keeping its owner and mode. Return whether that worked."""
    target = os.path.realpath(host.add_root(path))
    temporary = target + ".new"
    try:
        original = os.stat(target)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with os.fdopen(descriptor, "w", encoding="utf-8", errors="surrogateescape") as stream:
            stream.writelines(lines)
            os.fchown(descriptor, original.st_uid, original.st_gid)
            os.fchmod(descriptor, stat.S_IMODE(original.st_mode))
            stream.flush()
            os.fsync(descriptor)
        os.replace(temporary, target)
    except OSError as error:
        host.record_file_error(target, error)
        return False
    return True
