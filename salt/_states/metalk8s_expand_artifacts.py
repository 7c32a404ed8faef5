"""
Install archives and container images from the artifact store, the cluster's HTTP download server.
"""

from metalk8s_expand.commands.boundary import state_boundary
from metalk8s_expand.deployments.standalone.host import artifacts
from metalk8s_expand.loader import detect_mixed_installation

__virtualname__ = "metalk8s_expand_artifacts"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


@state_boundary
def unpacked(name, url, sha256):
    """
    Ensure that a tar archive is unpacked at ``/``. The archive is extracted into a staging
    directory during the download, and its files are moved into place once the checksum matches.

    name
        Name of the archive. A marker file in ``/var/cache/metalk8s`` records its checksum.
    url
        URL of the archive. HTTP proxies are bypassed.
    sha256
        SHA-256 of the archive, as hexadecimal digits.

    Fails without installing any file if the checksum does not match.
    """
    if __opts__["test"]:
        return artifacts.predict_unpack(name, sha256)
    return f"{name} was unpacked" if artifacts.unpack(url, sha256, name) else None


@state_boundary
def imported(name, images):
    """
    Ensure that the container runtime has these images. Missing images are downloaded in parallel,
    and each is imported only after its checksum is verified.

    name
        An arbitrary label. It is only displayed.
    images
        List of mappings with the keys ``reference`` (the name of the image in the runtime), ``url``
        and ``sha256`` (the location and checksum of its archive).

    On failure, the comment lists every image that could not be imported.
    """
    missing = artifacts.find_missing_images(images)
    if __opts__["test"] or not missing:
        return [image["reference"] for image in missing]
    return artifacts.import_images(missing)
