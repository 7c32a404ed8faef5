"""Install archives and container images from the cluster's artifact store on this host."""

from __future__ import annotations

import errno
import logging
import os
import shlex
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import IO, TypedDict

from metalk8s_expand.deployments.standalone import minion_script
from metalk8s_expand.platform.errors import DeployError, UnreachableError
from metalk8s_expand.platform.messages import Command, Hint, to_notice

log = logging.getLogger(__name__)

MAX_PARALLEL_IMPORTS = 3
IMPORT_TIMEOUT_S = 600
LIST_TIMEOUT_S = 60
# Error messages include at most this many characters from the end of ctr's output.
MAX_STDERR_LENGTH = 300
_CTR_IMAGES = ("ctr", "--namespace", "k8s.io", "images")
_LOG_LOCATION = Hint(Command("journalctl --unit containerd"), " on the node")
_CONTAINERD_ROOT = "/var/lib/containerd"
_DOWNLOAD_CAUSES = (minion_script.STORE_UNREACHABLE, minion_script.FILE_NOT_SERVED)
# containerd deletes a partial import, so only its message shows that the disk was full.
_ERRNO_BY_CTR_MESSAGE = {
    "no space left on device": errno.ENOSPC,
    "read-only file system": errno.EROFS,
}

# The templates of each hint's text, and of the command that ends it, if any.
_HINTS: Mapping[str, tuple[str, str]] = {
    minion_script.DISK_FULL: (
        "free space in {subject} on {host}, or enlarge that file system; to see what uses the"
        " space, run as root there: ",
        "du -xh --max-depth=2 {subject} | sort -h | tail",
    ),
    minion_script.NO_INODES: (
        "delete files in {subject} on {host}, or enlarge that file system; to see where most files"
        " are, run as root there: ",
        "du -x --inodes --max-depth=2 {subject} | sort -n | tail",
    ),
    minion_script.READ_ONLY: (
        "if the kernel log of {host} shows disk errors, repair the file system; otherwise remove"
        " the option ro from /etc/fstab and run as root there: ",
        "mount -o remount,rw {subject}",
    ),
    minion_script.STORE_UNREACHABLE: (
        "check that the artifact store is running and that no firewall blocks it; to test it, run"
        " on {host}: ",
        "curl --noproxy '*' --head {subject}",
    ),
    minion_script.FILE_NOT_SERVED: (
        "make the artifact store serve this file; to test it, run on {host}: ",
        "curl --noproxy '*' --head {subject}",
    ),
    minion_script.WRONG_CONTENT: (
        "restore the original file in the artifact store; if you replaced it on purpose, update its"
        " checksum in the pillar",
        "",
    ),
    minion_script.NOT_ROOT: ("set ssh:sudo to true, or ssh:user to root, in the declaration", ""),
    minion_script.MINION_NOT_STARTED: (
        "to see why the minion does not start, run as root on {host}: ",
        "journalctl --unit salt-minion --lines 30",
    ),
}


class Image(TypedDict):
    """A container image: its name in the runtime, and the URL and checksum of its archive."""

    reference: str
    url: str
    sha256: str


def unpack(
    url: str, sha256: str, name: str, root: str = "/", cache: str = minion_script.CACHE
) -> bool:
    """Download an archive and unpack it at ``root``. Return False if it was already unpacked."""
    log.debug("Ensuring that the archive %r is unpacked", name)
    try:
        return bool(minion_script.unpack(url, sha256, name, root, cache))  # type: ignore[no-untyped-call]
    except minion_script.InstallError as error:
        hint = format_hint(error.cause, error.subject)
        if error.cause in _DOWNLOAD_CAUSES:
            raise UnreachableError(
                str(error), code="artifact-download-failed", hint=hint
            ) from error
        raise DeployError(
            f"{name} cannot be unpacked: {error}", code="artifact-unpack-failed", hint=hint
        ) from error
    except (OSError, subprocess.SubprocessError) as error:
        raise DeployError(
            f"{name} cannot be unpacked: {error}", code="artifact-unpack-failed"
        ) from error


def predict_unpack(name: str, sha256: str, cache: str = minion_script.CACHE) -> str | None:
    """Return a message for test=True if the archive would be unpacked, or None if it already is."""
    unpacked_sha256 = minion_script.read_marker(f"{cache}/{name}.unpacked")  # type: ignore[no-untyped-call]
    return None if unpacked_sha256 == sha256 else f"{name} would be unpacked"


def find_missing_images(images: Sequence[Image]) -> list[Image]:
    process = subprocess.run(
        [*_CTR_IMAGES, "list", "--quiet"],
        capture_output=True,
        text=True,
        timeout=LIST_TIMEOUT_S,
        check=False,
    )
    if process.returncode:
        stderr = process.stderr.strip()[-MAX_STDERR_LENGTH:]
        raise DeployError(
            f"the container runtime cannot list its images: {stderr}",
            code="container-runtime-unavailable",
            hint=Hint(
                "to see why containerd fails, run on the node: ",
                Command("systemctl status containerd"),
            ),
            log=_LOG_LOCATION,
        )
    references = set(process.stdout.split())
    return [image for image in images if image["reference"] not in references]


def import_images(images: Sequence[Image]) -> list[str]:
    """Download images and import them into containerd in parallel. Return the image names."""
    with ThreadPoolExecutor(max_workers=MAX_PARALLEL_IMPORTS) as pool:
        errors = list(pool.map(_import_image, images))
    # A full disk fails every image with the same message.
    references_by_error: dict[str, list[str]] = {}
    for image, error in zip(images, errors, strict=True):
        if error:
            references_by_error.setdefault(str(error), []).append(image["reference"])
    problems = [
        to_notice(f"{', '.join(names)}: {message}")
        for message, names in references_by_error.items()
    ]
    if problems:
        first = next(error for error in errors if error)
        raise DeployError(
            "images cannot be imported",
            code="image-import-failed",
            problems=problems,
            hint=format_hint(first.cause, first.subject),
            log=None if first.cause else _LOG_LOCATION,
        )
    return [image["reference"] for image in images]


def _import_image(image: Image) -> minion_script.InstallError | None:
    """Download, verify and import one image. Return the error, or None on success.

    The archive is not streamed to the runtime, which could import the images of a forged archive
    before its checksum is known.
    """
    log.debug("Importing the image %r", image["reference"])
    url = image["url"]
    try:
        with minion_script.explain_write_errors(minion_script.CACHE):
            os.makedirs(minion_script.CACHE, exist_ok=True)
            with tempfile.TemporaryFile(dir=minion_script.CACHE) as archive:
                digest = minion_script.download(url, archive.write)  # type: ignore[no-untyped-call]
                minion_script.verify_checksum(url, digest, image["sha256"])  # type: ignore[no-untyped-call]
                archive.seek(0)
                _import_archive(archive)
    except minion_script.InstallError as error:
        return error
    except (OSError, subprocess.SubprocessError) as error:
        return minion_script.InstallError(str(error) or type(error).__name__)  # type: ignore[no-untyped-call]
    return None


def _import_archive(archive: IO[bytes]) -> None:
    process = subprocess.run(
        [*_CTR_IMAGES, "import", "-"],
        stdin=archive,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        timeout=IMPORT_TIMEOUT_S,
        check=False,
    )
    if process.returncode == 0:
        return
    stderr = process.stderr.decode(errors="replace").strip()[-MAX_STDERR_LENGTH:]
    for text, error_number in _ERRNO_BY_CTR_MESSAGE.items():
        if text in stderr:
            raise minion_script.diagnose_file_system(_CONTAINERD_ROOT, error_number)  # type: ignore[no-untyped-call]
    raise minion_script.InstallError(stderr or f"ctr exited with code {process.returncode}")  # type: ignore[no-untyped-call]


def format_hint(cause: str, subject: str, host: str = "the node") -> Hint | None:
    """Return the hint for the cause and subject of an InstallError, or None if there is none."""
    if cause not in _HINTS:
        return None
    text, command = (part.format(subject=shlex.quote(subject), host=host) for part in _HINTS[cause])
    return Hint(text, Command(command)) if command else Hint(text)
