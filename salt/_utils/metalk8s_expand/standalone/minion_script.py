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
import urllib.request

# Precedes the JSON result, to distinguish it from anything that the login shell prints.
RESPONSE_MARKER = "metalk8s-expand-minion:"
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
    """The host could not be prepared. The message is shown to the operator."""


def main(mode, request):
    """Install or start the minion, as ``mode`` says, and print the result or the error as JSON."""
    os.environ["PATH"] = os.environ.get("PATH", "") + ":/usr/local/sbin:/usr/sbin:/sbin"
    try:
        if os.geteuid() != 0:
            raise InstallError("the user is not root: set sudo for this node")
        result = start() if mode == "start" else install(request)
    except (
        InstallError,
        OSError,
        http.client.HTTPException,
        subprocess.SubprocessError,
        tarfile.TarError,
    ) as error:
        result = {"error": str(error)}
    print(RESPONSE_MARKER + json.dumps(result))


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
    if write_modules(request["modules"]):
        changed.append(EXTENSION_MODULES)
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
    run_command(["systemctl", "enable", "--quiet", UNIT])
    run_command(["systemctl", "restart", UNIT])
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
    run_command([PYTHON, "-c", GENERATE_KEY_SCRIPT, staging])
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
    os.makedirs(staging, mode=0o700)
    try:
        extract(url, sha256, staging)
        # From here on, an interruption leaves files of two archives, so the old marker is invalid.
        with contextlib.suppress(FileNotFoundError):
            os.unlink(marker)
        move_tree(staging, root)
        run_command(["ldconfig"])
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
        raise InstallError("tar cannot extract " + url + ": " + (problem or "it was terminated"))
    if checksum != sha256:
        raise InstallError(url + " has the SHA-256 " + checksum + ", but the pillar says " + sha256)


def download(url, write_chunk):
    """Pass the content of a URL to ``write_chunk`` piece by piece, and return its SHA-256.

    HTTP proxies are bypassed, because the download server is part of the cluster.
    """
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    digest = hashlib.sha256()
    with opener.open(url, timeout=DOWNLOAD_TIMEOUT_S) as response:
        while True:
            chunk = response.read(CHUNK_BYTES)
            if not chunk:
                return digest.hexdigest()
            digest.update(chunk)
            write_chunk(chunk)


def move_tree(source, target):
    """Merge the contents of the directory ``source`` into ``target``.

    Files are replaced. Existing directories and symlinks to directories are kept, with their modes.
    """
    for entry in os.listdir(source):
        source_path = os.path.join(source, entry)
        target_path = os.path.join(target, entry)
        if os.path.isdir(source_path) and not os.path.islink(source_path):
            if os.path.isdir(target_path):
                move_tree(source_path, target_path)
                continue
            if os.path.lexists(target_path):
                os.unlink(target_path)
        elif os.path.isdir(target_path) and not os.path.islink(target_path):
            shutil.rmtree(target_path)
        try:
            os.rename(source_path, target_path)
        except OSError:
            # The target is on another file system.
            if os.path.isdir(source_path) and not os.path.islink(source_path):
                shutil.copytree(source_path, target_path, symlinks=True)
            else:
                copy_atomically(source_path, target_path)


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


def run_command(argv):
    """Run a program. Raise InstallError with its output if it fails."""
    process = subprocess.run(
        argv,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=COMMAND_TIMEOUT_S,
        check=False,
    )
    if process.returncode:
        text = process.stdout.decode(errors="replace").strip()[-MAX_OUTPUT_LENGTH:]
        raise InstallError(" ".join(argv[:3]) + " failed: " + (text or str(process.returncode)))


if __name__ == "__main__":
    main(sys.argv[1], globals().get("REQUEST"))
