"""Generate the software bill of materials (SBOM) of an artifact, in CycloneDX 1.6 format.

The output is reproducible: the serial number is derived from the artifact's digest.
"""

from __future__ import annotations

import datetime
import hashlib
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from cyclonedx.model import HashAlgorithm, HashType, Property
from cyclonedx.model.bom import Bom
from cyclonedx.model.component import Component, ComponentScope, ComponentType
from cyclonedx.model.license import LicenseExpression
from cyclonedx.output.json import JsonV1Dot6
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
from packageurl import PackageURL
from packaging.requirements import Requirement

from release.errors import ReleaseError
from runtime.packages import CondaPackage, Wheel

# The property that holds a version range. CycloneDX has no field for one before 1.7.
REQUIREMENT_PROPERTY = "metalk8s-expand:requirement"
_UUID_NAMESPACE = uuid.uuid5(uuid.NAMESPACE_DNS, "metalk8s-expand")


@dataclass(frozen=True)
class Project:
    """The project metadata that goes into every software bill of materials (SBOM)."""

    name: str
    version: str
    summary: str
    # An SPDX license expression.
    license: str
    # Dependencies that the artifacts do not include, such as ``salt>=3006``.
    requirements: Sequence[Requirement]
    # Dependencies that the artifact includes.
    included_packages: Sequence[CondaPackage | Wheel] = ()


def render(project: Project, artifact: bytes, files: Mapping[str, bytes], timestamp: int) -> str:
    """Return the SBOM of an artifact that contains ``files``, as schema-validated JSON."""
    digest = hashlib.sha256(artifact).hexdigest()
    # The project is not on any package index, so a pypi URL could name someone else's package.
    package_url = PackageURL(
        "generic", None, project.name, project.version, {"checksum": f"sha256:{digest}"}
    )
    product = Component(
        name=project.name,
        version=project.version,
        type=ComponentType.APPLICATION,
        bom_ref=f"{project.name}@{project.version}",
        description=project.summary,
        licenses=[LicenseExpression(project.license)],
        purl=package_url,
        hashes=[HashType(alg=HashAlgorithm.SHA_256, content=digest)],
    )
    dependencies = [_describe_requirement(requirement) for requirement in project.requirements]
    dependencies += [_describe_package(package) for package in project.included_packages]
    file_components = [_describe_file(path, data) for path, data in files.items()]

    bom = Bom(
        serial_number=uuid.uuid5(_UUID_NAMESPACE, digest),
        components=dependencies + file_components,
    )
    bom.metadata.component = product
    bom.metadata.timestamp = datetime.datetime.fromtimestamp(timestamp, datetime.timezone.utc)
    bom.register_dependency(product, dependencies)

    document: str = JsonV1Dot6(bom).output_as_string(indent=2)
    error = JsonStrictValidator(SchemaVersion.V1_6).validate_str(document)
    if error:
        raise ReleaseError(f"the bill of materials does not match its schema: {error}")
    return f"{document}\n"


def _describe_requirement(requirement: Requirement) -> Component:
    """Return the component for a dependency. It has no version: pip or MetalK8s chooses one."""
    return Component(
        name=requirement.name,
        type=ComponentType.LIBRARY,
        bom_ref=f"requirement:{requirement.name}",
        scope=ComponentScope.REQUIRED,
        purl=PackageURL("pypi", None, requirement.name),
        properties=[Property(name=REQUIREMENT_PROPERTY, value=str(requirement))],
    )


def _describe_package(package: CondaPackage | Wheel) -> Component:
    """Return the component for an included package. Its hash is that of the downloaded file."""
    if isinstance(package, Wheel):
        registry, qualifiers = "pypi", {"file_name": package.filename}
    else:
        registry, qualifiers = "conda", {"channel": "conda-forge", "subdir": package.subdirectory}
    return Component(
        name=package.name,
        version=package.version,
        type=ComponentType.LIBRARY,
        bom_ref=f"{registry}:{package.name}",
        scope=ComponentScope.REQUIRED,
        licenses=[LicenseExpression(package.license)],
        purl=PackageURL(registry, None, package.name, package.version, qualifiers),
        hashes=[HashType(alg=HashAlgorithm.SHA_256, content=package.sha256)],
    )


def _describe_file(path: str, data: bytes) -> Component:
    digest = hashlib.sha256(data).hexdigest()
    return Component(
        name=path,
        type=ComponentType.FILE,
        bom_ref=f"file:{path}",
        hashes=[HashType(alg=HashAlgorithm.SHA_256, content=digest)],
    )
