"""Read the Salt master's configuration, as it is or as it would be after a change."""

import contextlib
import json
import os
import re
from typing import Any, Dict, Iterator, List, NamedTuple

from . import paths
from .errors import ExitCode, InstallError
from .host import Host
from .output import get_last_line
from .runners import call_runner

# The oldest MetalK8s that the plain archive supports. Earlier ones have Salt 3002 and Python 3.6.
MIN_METALK8S_MAJOR = 134
# The oldest MetalK8s that the archive for Salt 3002 supports.
MIN_SALT_3002_METALK8S_MAJOR = 128
# The label that holds the MetalK8s version, on Nodes and on the salt-master Pod.
VERSION_LABEL = "metalk8s.scality.com/version"
# MetalK8s names each saltenv after its version, for example metalk8s-134.0.0.
SALTENV_PREFIX = "metalk8s-"

# The value of file_roots or pillar_roots: an ordered list of directories for each saltenv.
Roots = Dict[str, List[str]]


class Master(NamedTuple):
    """The Salt master's settings that the installer needs.

    They are read as if the configuration file that the installer generates did not exist.
    """

    file_roots: Roots
    # The master's ``id`` option, which the pillar top file must target.
    id: str
    # The directory that the master syncs its modules to.
    extension_modules: str
    # The version in the salt-master Pod's manifest. Empty if the label is missing.
    metalk8s_version: str
    # The oldest MetalK8s whose saltenv gets the extension. It depends on the archive.
    min_major: int

    def list_supported_saltenvs(self) -> List[str]:
        """Return the MetalK8s saltenvs whose minions can load the extension, oldest first."""
        saltenvs = []
        for saltenv in self.file_roots:
            match = re.match(SALTENV_PREFIX + r"(\d+)\.", saltenv)
            if match and int(match.group(1)) >= self.min_major:
                saltenvs.append(saltenv)
        return sorted(saltenvs, key=_parse_saltenv_version)


def has_salt_3002(metalk8s_version: str) -> bool:
    """Return whether a MetalK8s version, or the saltenv named after it, is older than 134."""
    match = re.match(rf"(?:{SALTENV_PREFIX})?(\d+)\.", metalk8s_version)
    return match is not None and int(match.group(1)) < MIN_METALK8S_MAJOR


def choose_salt_tree(saltenv: str) -> str:
    """Return the directory of the archive that the master serves in a saltenv."""
    return paths.SALT_3002_TREE if has_salt_3002(saltenv) else paths.SALT_TREE


def _parse_saltenv_version(saltenv: str) -> List[int]:
    version = saltenv[len(SALTENV_PREFIX) :]
    return [int(number) for number in re.findall(r"\d+", version)]


def read_metalk8s_version(host: Host) -> str:
    """Return the version in the salt-master Pod's manifest, or "" if the label is missing."""
    manifest = host.read_text(paths.MASTER_MANIFEST) or ""
    version_match = re.search(re.escape(VERSION_LABEL) + r""": *['"]?([^'"\s]+)""", manifest)
    return version_match.group(1) if version_match else ""


def read_master(host: Host, supports_salt_3002: bool) -> Master:
    """Return the settings that the master has without the installer's configuration file.

    ``supports_salt_3002`` says whether the saltenvs of MetalK8s 128 to 133 count as supported.
    """
    with preview_config(host, {}) as config_dir:
        return Master(
            file_roots=read_roots(host, "file_roots", config_dir),
            id=str(read_option(host, "id", config_dir)),
            extension_modules=str(read_option(host, "extension_modules", config_dir)),
            metalk8s_version=read_metalk8s_version(host),
            min_major=MIN_SALT_3002_METALK8S_MAJOR if supports_salt_3002 else MIN_METALK8S_MAJOR,
        )


@contextlib.contextmanager
def preview_config(host: Host, new_files: Dict[str, bytes]) -> Iterator[str]:
    """Yield a temporary Salt configuration directory, to try out a change before making it.

    The directory mirrors /etc/salt with symlinks. It omits the installer's configuration file, and
    adds ``new_files``, which maps paths in master.d to their content.
    """
    preview_dir = host.resolve(paths.PREVIEW_DIR)
    host.remove_recursively(paths.PREVIEW_DIR)
    try:
        os.makedirs(preview_dir + "/master.d", mode=0o700)
        for name in host.list_directory(paths.SALT_DIR):
            if name not in (os.path.basename(paths.PREVIEW_DIR), "master.d"):
                os.symlink(f"../{name}", f"{preview_dir}/{name}")
        for name in host.list_directory(paths.MASTER_D):
            path = f"{paths.MASTER_D}/{name}"
            if path != paths.CONFIG_FILE and path not in new_files:
                os.symlink(f"../../master.d/{name}", f"{preview_dir}/master.d/{name}")
        for path, data in new_files.items():
            host.write_file(f"{paths.PREVIEW_DIR}/master.d/{os.path.basename(path)}", data)
        yield paths.PREVIEW_DIR
    finally:
        host.remove_recursively(paths.PREVIEW_DIR)


def read_option(host: Host, option: str, config_dir: str = paths.SALT_DIR) -> Any:
    """Return a master option as Salt reads it from the files in ``config_dir``."""
    output = call_runner(host, ["--config-dir=" + config_dir, "config.get", option])
    try:
        return json.loads(output)
    except ValueError as error:
        raise InstallError(
            ExitCode.FAILED,
            f"salt-run config.get {option} did not print JSON: {get_last_line(output)}",
        ) from error


def read_roots(host: Host, option: str, config_dir: str = paths.SALT_DIR) -> Roots:
    """Return the ``file_roots`` or ``pillar_roots`` option. It is empty if it is not set."""
    value = read_option(host, option, config_dir)
    if not isinstance(value, dict):
        return {}
    roots = {}
    for saltenv, directories in value.items():
        roots[str(saltenv)] = [str(directory) for directory in directories or ()]
    return roots
