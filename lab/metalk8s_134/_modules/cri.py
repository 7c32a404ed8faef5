"""Pull images. The lab has no registry, so they are imported from its artifact store."""

import subprocess

CTR_IMAGES = ["ctr", "--namespace", "k8s.io", "images"]
TIMEOUT_S = 600
# The artifacts of MetalK8s's images that the lab does not build.
STAND_INS = {"node-problem-detector": "busybox"}


def available(name):
    """Return whether the container runtime has the lab's equivalent of this image."""
    reference = __pillar__["metalk8s"]["cluster"]["images"].get(_find_artifact(name))
    output = subprocess.check_output([*CTR_IMAGES, "list", "--quiet"], timeout=TIMEOUT_S)
    return reference in output.decode().split()


def pull_image(image):
    """Import an image. As in MetalK8s, a failure returns None instead of raising an error."""
    store = __pillar__["metalk8s"]["cluster"]["artifacts"]["url"]
    url = f"{store}/images/{_find_artifact(image)}.tar"
    script = 'curl --fail --silent --noproxy "*" "$0" | "$@" import -'
    process = __salt__["cmd.run_all"](
        ["sh", "-c", script, url, *CTR_IMAGES],
        python_shell=False,
        ignore_retcode=True,
        timeout=TIMEOUT_S,
    )
    return None if process["retcode"] else {"digests": {}}


def _find_artifact(image):
    name = image.rpartition("/")[2].partition(":")[0]
    return STAND_INS.get(name, name)
