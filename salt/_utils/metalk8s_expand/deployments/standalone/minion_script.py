"""Install or start the Salt minion on this host, and print the result as JSON.

The master pipes this script to ``python3 -`` over SSH, like ``host_facts.py``. It must therefore
remain a single file that uses only the standard library and runs on Python 3.6 and later.

The only argument is the mode:

install
    Install the minion and report its public key. A new minion is not started, so that the master
    can accept its key first. This mode is idempotent. The master passes its input by prepending a
    definition of the variable REQUEST to the script.
start
    Start or restart the minion.
"""

import sys

# When run as root, Python would write bytecode files into a system installation that has none.
# Salt's processes also import this module, and must keep caching their bytecode.
if __name__ == "__main__":
    sys.dont_write_bytecode = True

import base64
import contextlib
import errno
import hashlib
import http.client
import io
import json
import os
import shutil
import stat
import subprocess
import tarfile
import tempfile
import urllib.error
import urllib.request

# Precedes the JSON result, to distinguish it from anything that the login shell prints.
MARK = "metalk8s-expand-minion:"
CACHE = "/var/cache/metalk8s"
UNIT = "salt-minion"
KEY_DIRECTORY = "/etc/salt/pki/minion"
PYTHON = "/opt/salt/bin/python3"
EXTENSION_MODULES = "/var/cache/salt/minion/extmods"
MODULES_MARKER = EXTENSION_MODULES + "/.metalk8s-expand"
MASTER_KEY = KEY_DIRECTORY + "/minion_master.pub"
CHUNK_BYTES = 1 << 20
DOWNLOAD_TIMEOUT_S = 60
COMMAND_TIMEOUT_S = 120
# Error messages include at most this many characters from the end of a command's output.
MAX_OUTPUT_LENGTH = 500
# A file system with less free space than this counts as full after a program has failed on it.
MIN_FREE_BYTES = 1 << 20

# The causes of an InstallError, from which the master chooses its hint. The subject of these is
# the mount point.
DISK_FULL = "disk-full"
NO_INODES = "no-inodes"
READ_ONLY = "read-only"
# The subject of these is the URL.
STORE_UNREACHABLE = "store-unreachable"
FILE_NOT_SERVED = "file-not-served"
WRONG_CONTENT = "wrong-content"
# These have no subject.
NOT_ROOT = "not-root"
MINION_NOT_STARTED = "minion-not-started"

# Runs in the minion's own Python, so that the key is exactly what Salt would generate. On its own,
# Salt generates the key only at startup, and then waits until the master accepts it.
GENERATE_KEY_SCRIPT = """
import sys
import salt.config, salt.crypt
opts = salt.config.minion_config("/etc/salt/minion")
make = getattr(salt.crypt, "write_keys", None) or salt.crypt.gen_keys
make(sys.argv[1], "minion", opts["keysize"])
"""


class InstallError(Exception):
    """The host could not be prepared. The message is shown to the operator.

    ``cause`` is empty if it is unknown. ``subject`` is the mount point or URL that it applies to.
    """

    def __init__(self, message, cause="", subject=""):
        super().__init__(message)
        self.cause = cause
        self.subject = subject


def main(mode, request):
    """Install or start the minion, as ``mode`` says, and print the result or the error as JSON."""
    os.environ["PATH"] = os.environ.get("PATH", "") + ":/usr/local/sbin:/usr/sbin:/sbin"
    try:
        if os.geteuid() != 0:
            raise InstallError("the user is not root", NOT_ROOT)
        result = start() if mode == "start" else install(request)
    except InstallError as error:
        result = {"error": str(error), "cause": error.cause, "subject": error.subject}
    except (OSError, subprocess.SubprocessError, tarfile.TarError) as error:
        result = {"error": str(error)}
    print(MARK + json.dumps(result))


def install(request):
    """Install Salt, the minion's configuration, the master's key and the extension modules.

    ``request`` is a ``minion_install.InstallRequest``. The minion's key pair is generated if it is
    missing, but the minion is not started. Return ``public_key``, ``changed`` (the files and
    archives written) and ``start`` (whether the minion must be started or restarted).
    """
    changed = []
    restart_was_pending = os.path.exists(get_restart_marker())
    # Create the marker before the first change; ``start`` removes it. If this call is killed, the
    # next one may find all files up to date, but still has to restart the minion.
    write_file(get_restart_marker(), b"", 0o644)
    archive = request["archive"]
    if unpack(archive["url"], archive["sha256"], "salt-minion.tar"):
        changed.append("salt-minion.tar")
    for path, file in sorted(request["files"].items()):
        if write_file(path, file["content"].encode(), file["mode"]):
            changed.append(path)
    with explain_write_errors(EXTENSION_MODULES):
        if write_modules(request["modules"]):
            changed.append(EXTENSION_MODULES)
    with explain_write_errors(KEY_DIRECTORY):
        if ensure_key():
            changed.append(KEY_DIRECTORY + "/minion.pem")
    with open(KEY_DIRECTORY + "/minion.pub") as file:
        public_key = file.read()
    if not changed and not restart_was_pending:
        os.unlink(get_restart_marker())
    return {
        "public_key": public_key,
        "changed": changed,
        "start": os.path.exists(get_restart_marker()) or not is_running(),
    }


def start():
    """Enable and restart the minion's systemd unit, and delete the "restart needed" marker file."""
    run_command(["systemctl", "daemon-reload"])
    run_command(["systemctl", "enable", "--quiet", UNIT], writes_to="/etc/systemd")
    run_command(["systemctl", "restart", UNIT], cause=MINION_NOT_STARTED)
    if os.path.exists(get_restart_marker()):
        os.unlink(get_restart_marker())
    return {"started": True}


def get_restart_marker():
    """Return the path of the file whose presence means that the minion needs a restart."""
    return CACHE + "/salt-minion.changed"


def is_running():
    """Return whether the minion's unit is active."""
    return subprocess.call(["systemctl", "is-active", "--quiet", UNIT]) == 0


def ensure_key():
    """Generate the minion's key pair unless it exists. Return whether it was generated."""
    key_files = ("/minion.pub", "/minion.pem")
    if all(os.path.exists(KEY_DIRECTORY + name) for name in key_files):
        return False
    os.makedirs(KEY_DIRECTORY, mode=0o700, exist_ok=True)
    staging = KEY_DIRECTORY + "/.new"
    shutil.rmtree(staging, ignore_errors=True)
    os.mkdir(staging, 0o700)
    run_command([PYTHON, "-c", GENERATE_KEY_SCRIPT, staging], writes_to=staging)
    # Move the private key last: once it exists, Salt does not generate a missing public key.
    for name in key_files:
        os.rename(staging + name, KEY_DIRECTORY + name)
    os.rmdir(staging)
    return True


def write_file(path, content, mode):
    """Write a file atomically, unless it has this content and mode. Return whether it changed."""
    try:
        with open(path, "rb") as file:
            if file.read() == content and stat.S_IMODE(os.fstat(file.fileno()).st_mode) == mode:
                return False
    except OSError:
        pass
    with explain_write_errors(path):
        os.makedirs(os.path.dirname(path), exist_ok=True)
        descriptor, temporary = tempfile.mkstemp(dir=os.path.dirname(path))
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        os.chmod(temporary, mode)
        os.rename(temporary, path)
    return True


def write_modules(packed):
    """Replace the minion's extension modules unless they are current. Return whether they changed.

    ``packed`` is a Base64-encoded, compressed tar archive.
    """
    digest = hashlib.sha256(packed.encode()).hexdigest()
    if read_marker(MODULES_MARKER) == digest:
        return False
    staging = EXTENSION_MODULES + ".new"
    old = EXTENSION_MODULES + ".old"
    for path in (staging, old):
        shutil.rmtree(path, ignore_errors=True)
    os.makedirs(staging)
    with tarfile.open(fileobj=io.BytesIO(base64.b64decode(packed)), mode="r:gz") as archive:
        for member in archive:
            # The master builds the archive from its file server, so it has only regular files.
            path = os.path.normpath(os.path.join(staging, member.name))
            if not member.isfile() or not path.startswith(staging + "/"):
                raise InstallError("the archive of modules has the entry " + repr(member.name))
            os.makedirs(os.path.dirname(path), exist_ok=True)
            source = archive.extractfile(member)
            assert source is not None
            with open(path, "wb") as file:
                shutil.copyfileobj(source, file)
    write_file(staging + "/" + os.path.basename(MODULES_MARKER), digest.encode(), 0o644)
    if os.path.exists(EXTENSION_MODULES):
        os.rename(EXTENSION_MODULES, old)
    os.rename(staging, EXTENSION_MODULES)
    shutil.rmtree(old, ignore_errors=True)
    return True


def unpack(url, sha256, name, root="/", cache=CACHE):
    """Download an archive and unpack it at ``root``. Return False if it was already unpacked.

    The download is extracted into a staging directory in the cache. The files are moved into place
    only if the checksum matches; otherwise InstallError is raised.
    """
    marker = os.path.join(cache, name + ".unpacked")
    if read_marker(marker) == sha256:
        return False
    staging = os.path.join(cache, name + ".unpacking")
    shutil.rmtree(staging, ignore_errors=True)
    try:
        with explain_write_errors(staging):
            os.makedirs(staging, mode=0o700)
            extract(url, sha256, staging)
        # From here on, an interruption leaves files of two archives, so the old marker is invalid.
        with contextlib.suppress(FileNotFoundError):
            os.unlink(marker)
        move_tree(staging, root)
        run_command(["ldconfig"], writes_to="/etc")
        write_file(marker, sha256.encode(), 0o644)
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    return True


def extract(url, sha256, directory):
    """Extract a tar archive while downloading it, then verify its checksum."""
    argv = ["tar", "--extract", "--no-same-owner", "--preserve-permissions", "--file", "-"]
    # Collect tar's stderr in a file. A pipe would fill up after a few hundred warnings and block
    # tar.
    with tempfile.TemporaryFile() as stderr:
        tar = subprocess.Popen(
            [*argv, "--directory", directory], stdin=subprocess.PIPE, stderr=stderr
        )
        assert tar.stdin is not None
        try:
            checksum = download(url, tar.stdin.write)
        except BrokenPipeError:
            checksum = ""
        finally:
            with contextlib.suppress(OSError):
                tar.stdin.close()
            exit_code = tar.wait()
        stderr.seek(0)
        problem = stderr.read().decode(errors="replace").strip()[-MAX_OUTPUT_LENGTH:]
    if exit_code:
        message = "tar cannot extract " + url + ": " + (problem or "it was terminated")
        raise diagnose_file_system(directory) or InstallError(message)
    verify_checksum(url, checksum, sha256)


def verify_checksum(url, actual, expected):
    """Raise InstallError unless a download has the SHA-256 that the pillar gives for it."""
    if actual != expected:
        message = url + " has the SHA-256 " + actual + ", but the pillar says " + expected
        raise InstallError(message, WRONG_CONTENT, url)


def download(url, write_chunk):
    """Pass the content of a URL to ``write_chunk`` piece by piece, and return its SHA-256."""
    digest = hashlib.sha256()
    with contextlib.closing(read_chunks(url)) as chunks:
        for chunk in chunks:
            digest.update(chunk)
            write_chunk(chunk)
    return digest.hexdigest()


def read_chunks(url):
    """Yield the content of a URL piece by piece. Raise InstallError if the download fails.

    HTTP proxies are bypassed, because the download server is part of the cluster.
    """
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    prefix = url + " cannot be fetched: "
    try:
        with opener.open(url, timeout=DOWNLOAD_TIMEOUT_S) as response:
            yield from iter(lambda: response.read(CHUNK_BYTES), b"")
            # Reading in pieces does not raise an error if the server closes the connection early.
            if getattr(response, "length", None):
                raise http.client.HTTPException("the connection was closed before the end")
    except urllib.error.HTTPError as error:
        raise InstallError(prefix + str(error), FILE_NOT_SERVED, url) from error
    except (OSError, http.client.HTTPException) as error:
        reason = str(getattr(error, "reason", error)) or type(error).__name__
        raise InstallError(prefix + reason, STORE_UNREACHABLE, url) from error


@contextlib.contextmanager
def explain_write_errors(path):
    """Turn an OSError into an InstallError if the file system of ``path`` is full or read-only."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EROFS):
            raise
        raise diagnose_file_system(path, error.errno) from error


def diagnose_file_system(path, error_number=None):
    """Return an InstallError if the file system of ``path`` is full or read-only, or else None.

    ``error_number`` is that of a failed write, if it is known. Call this before deleting partial
    files, which frees their space.
    """
    mount = os.path.realpath(path)
    while not os.path.ismount(mount):
        mount = os.path.dirname(mount)
    usage = os.statvfs(mount)
    prefix = "the file system " + mount
    if error_number == errno.EROFS or usage.f_flag & os.ST_RDONLY:
        return InstallError(prefix + " is read-only", READ_ONLY, mount)
    # A file system that creates inodes on demand reports a total of zero.
    if usage.f_files and not usage.f_favail:
        return InstallError(prefix + " has no free inodes", NO_INODES, mount)
    if error_number or usage.f_bavail * usage.f_frsize < MIN_FREE_BYTES:
        return InstallError(prefix + " is full", DISK_FULL, mount)
    return None


def move_tree(source, target):
    """Merge the contents of the directory ``source`` into ``target``.

    Files are replaced. Existing directories and symlinks to directories are kept, with their modes.
    """
    for entry in os.listdir(source):
        source_path = os.path.join(source, entry)
        target_path = os.path.join(target, entry)
        with explain_write_errors(target):
            move_entry(source_path, target_path)


def move_entry(source, target):
    """Move a file or symlink to ``target``, or merge a directory into it."""
    is_directory = os.path.isdir(source) and not os.path.islink(source)
    if is_directory:
        if os.path.isdir(target):
            move_tree(source, target)
            return
        if os.path.lexists(target):
            os.unlink(target)
    elif os.path.isdir(target) and not os.path.islink(target):
        shutil.rmtree(target)
    try:
        os.rename(source, target)
    except OSError:
        # The target is on another file system. shutil.copytree would continue after an error, and
        # then report every file that failed.
        if is_directory:
            os.mkdir(target)
            shutil.copymode(source, target)
            move_tree(source, target)
        else:
            copy_atomically(source, target)


def copy_atomically(source, target):
    """Copy a file or symlink, replacing ``target`` atomically."""
    temporary = target + ".metalk8s-expand"
    with contextlib.suppress(FileNotFoundError):
        os.unlink(temporary)
    shutil.copy2(source, temporary, follow_symlinks=False)
    os.rename(temporary, target)


def read_marker(path):
    """Return the checksum in a marker file, or an empty string if the file cannot be read."""
    try:
        with open(path) as file:
            return file.read().strip()
    except OSError:
        return ""


def run_command(argv, writes_to=None, cause=""):
    """Run a program. If it fails, raise InstallError with its output and with ``cause``.

    If the file system of ``writes_to`` is full or read-only, that is reported instead.
    """
    process = subprocess.run(
        argv,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=COMMAND_TIMEOUT_S,
        check=False,
    )
    if process.returncode:
        text = process.stdout.decode(errors="replace").strip()[-MAX_OUTPUT_LENGTH:]
        message = " ".join(argv[:3]) + " failed: " + (text or str(process.returncode))
        file_system_error = diagnose_file_system(writes_to) if writes_to else None
        raise file_system_error or InstallError(message, cause)


if __name__ == "__main__":
    main(sys.argv[1], globals().get("REQUEST"))
