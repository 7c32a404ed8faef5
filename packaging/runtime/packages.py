"""Describe a package that is pinned by file name and checksum."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path

from runtime.errors import RuntimeBuildError


@dataclass(frozen=True)
class Package:
    """A file in a package registry."""

    filename: str
    sha256: str
    # An SPDX license expression.
    license: str

    def verify(self, download: Path) -> None:
        """Raise RuntimeBuildError unless the downloaded file has the pinned checksum."""
        checksum = hashlib.sha256(download.read_bytes()).hexdigest()
        if checksum != self.sha256:
            raise RuntimeBuildError(
                f"{self.filename} has SHA-256 {checksum}, but {self.sha256} is pinned"
            )


@dataclass(frozen=True)
class CondaPackage(Package):
    """A package of conda-forge. Its file name is ``NAME-VERSION-BUILD`` and a suffix."""

    subdirectory: str = "linux-64"

    @property
    def name(self) -> str:
        return self.filename.rsplit("-", 2)[0]

    @property
    def version(self) -> str:
        return self.filename.rsplit("-", 2)[1]


@dataclass(frozen=True)
class Wheel(Package):
    """A wheel of PyPI. Its file name is ``NAME-VERSION-TAGS.whl``."""

    @property
    def name(self) -> str:
        return self.filename.split("-")[0].replace("_", "-")

    @property
    def version(self) -> str:
        return self.filename.split("-")[1]
