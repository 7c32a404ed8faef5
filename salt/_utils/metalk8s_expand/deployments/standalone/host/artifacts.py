"""Install archives and container images from the cluster's artifact store on this host."""

from __future__ import annotations

import errno
import logging
import os
import subprocess
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import IO, TypedDict

from metalk8s_expand.deployments.standalone import install_hints, minion_script
from metalk8s_expand.platform.errors import DeployError, UnreachableError
from metalk8s_expand.platform.hints import Command, Hint
from metalk8s_expand.platform.problems import to_problem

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
        hint = install_hints.format_hint(error.cause, error.subject)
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
        to_problem(f"{', '.join(names)}: {message}")
        for message, names in references_by_error.items()
    ]
    if problems:
        first = next(error for error in errors if error)
        raise DeployError(
            "images cannot be imported",
            code="image-import-failed",
            problems=problems,
            hint=install_hints.format_hint(first.cause, first.subject),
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
