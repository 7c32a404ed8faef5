"""Run the plugins of the lab's roles, which need a newer Python, in a child process."""

import json
import os
import shutil
import subprocess
import tarfile
import tempfile

from salt.exceptions import CommandExecutionError

PYTHON = "/opt/salt/salt-3006/bin/python"
ARCHIVE = "salt://metalk8s/lab-library.tar"


def call(plugin, function, arguments, salt_3006_pillar=None):
    """Call a function of a plugin such as ``_states/metalk8s_expand_host.py``; return its result.

    The plugin can call this minion's ``publish.publish``. With ``salt_3006_pillar``, it gets the
    execution functions of Salt 3006 instead, which see that pillar.
    """
    request = {
        "plugin": plugin,
        "function": function,
        "arguments": arguments,
        "opts": {"id": __opts__["id"], "test": __opts__.get("test", False)},
        "pillar": salt_3006_pillar,
    }
    command = [PYTHON, "-I", os.path.join(_fetch_library(), "call_plugin.py")]
    with tempfile.TemporaryFile() as errors:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors}
        with subprocess.Popen(command, **pipes) as child:
            _send(child, request)
            for line in child.stdout:
                message = json.loads(line.decode())
                if "result" in message:
                    return message["result"]
                _send(child, __salt__[message["function"]](*message["args"], **message["kwargs"]))
        errors.seek(0)
        raise CommandExecutionError(f"{plugin}: {function}: {errors.read().decode()}")


def _send(child, message):
    child.stdin.write(json.dumps(message).encode() + b"\n")
    child.stdin.flush()


def _fetch_library():
    """Return the directory with the library that the master serves. Each job asks only once."""
    if not os.path.isdir(__context__.get("lab_library", "")):
        archive = __salt__["cp.cache_file"](ARCHIVE, __opts__["saltenv"])
        checksum = __salt__["file.get_hash"](archive)
        directory = os.path.join(__opts__["cachedir"], f"lab-library-{checksum[:12]}")
        if not os.path.isdir(directory):
            _unpack(archive, directory)
        __context__["lab_library"] = directory
    return __context__["lab_library"]


def _unpack(archive, directory):
    unfinished = tempfile.mkdtemp(dir=os.path.dirname(directory))
    with tarfile.open(archive) as tar:
        tar.extractall(unfinished)
    try:
        os.rename(unfinished, directory)
    except OSError:
        # A concurrent job has unpacked it first.
        shutil.rmtree(unfinished)
