"""Read the extracted release archive that is to be installed, and verify its checksums."""

from typing import Dict, NamedTuple

from . import paths
from .errors import ExitCode, InstallError
from .host import Host
from .output import format_list


class Archive(NamedTuple):
    """The extracted release archive of metalk8s-expand, verified against its checksums."""

    # The directory that contains ``install``.
    directory: str
    version: str
    # The name of the directory that the archive is copied to: VERSION-DIGEST. Two builds of one
    # version that differ in content are therefore installed in different directories.
    tree_name: str
    # The SHA-256 digest of every file, by its path relative to ``directory``.
    digests: Dict[str, str]

    def supports_salt_3002(self) -> bool:
        """Return whether this is the archive that also runs on MetalK8s 128 to 133."""
        return any(name.startswith(paths.SALT_3002_TREE + "/") for name in self.digests)

    def read_file(self, name: str) -> bytes:
        """Return the content of a file in the archive, or empty bytes if it is missing."""
        return Host(self.directory).read_bytes("/" + name) or b""


def read_archive(directory: str) -> Archive:
    """Return the archive in a directory. Raise InstallError if it is incomplete or damaged."""
    files = Host(directory)
    checksums = files.read_text("/SHA256SUMS")
    checksums_digest = files.hash_file("/SHA256SUMS")
    version = files.read_text("/VERSION")
    if checksums is None or checksums_digest is None or version is None:
        raise InstallError(
            ExitCode.REQUIREMENTS_NOT_MET,
            f"SHA256SUMS or VERSION is missing from {directory}: extract the whole archive with "
            "tar, and run the install command in it",
        )

    digests = {}
    for line in checksums.splitlines():
        digest, _, name = line.partition("  ")
        digests[name] = digest
    damaged = [name for name in sorted(digests) if files.hash_file("/" + name) != digests[name]]
    damaged += [name for name in (paths.LAUNCHER, paths.COMPLETION) if name not in digests]
    if damaged:
        raise InstallError(
            ExitCode.REQUIREMENTS_NOT_MET,
            f"the archive in {directory} is incomplete or damaged: {format_list(damaged)}: "
            "verify its SHA-256 checksum, then extract it again with tar",
        )

    digests["SHA256SUMS"] = checksums_digest
    version = version.strip()
    return Archive(directory, version, f"{version}-{checksums_digest[:12]}", digests)
