"""Manage the images of the container runtime."""


def image_managed(name):
    """Pull an image, unless the runtime has it."""
    if __salt__["cri.available"](name):
        return {"name": name, "result": True, "changes": {}, "comment": "the image exists"}
    if __opts__["test"]:
        return {"name": name, "result": None, "changes": {}, "comment": "the image is missing"}
    if not __salt__["cri.pull_image"](name):
        return {"name": name, "result": False, "changes": {}, "comment": "the pull failed"}
    return {"name": name, "result": True, "changes": {"pulled": name}, "comment": ""}
