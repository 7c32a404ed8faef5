"""Test the images of the lab with tar."""

import hashlib
import io
import json
import tarfile

from metalk8s_lab.builders import images
from metalk8s_lab.builders.tarball import Entry

from tests.unit.lab.builders import test_images as unit_tests
from tests.unit.lab.builders.test_images import read_archive

# Fixtures shared with the unit tests.
program = unit_tests.program
image = unit_tests.image


def test_extended_image_has_an_additional_layer(image, tmp_path):
    images.write(image, tmp_path / "base.tar")
    images.extend(
        tmp_path / "base.tar",
        "registry.example/program:2.0",
        [Entry("opt/x", content=b"x")],
        tmp_path / "more.tar",
    )
    base, contents = read_archive(tmp_path / "base.tar"), read_archive(tmp_path / "more.tar")
    (before,), (manifest,) = (
        json.loads(archive["manifest.json"][1]) for archive in (base, contents)
    )
    assert manifest["RepoTags"] == ["registry.example/program:2.0"]
    assert manifest["Layers"][:-1] == before["Layers"]
    layers = [contents[name][1] for name in manifest["Layers"]]
    config = json.loads(contents[manifest["Config"]][1])
    assert config["rootfs"]["diff_ids"] == [
        f"sha256:{hashlib.sha256(layer).hexdigest()}" for layer in layers
    ]
    assert len(config["history"]) == 2
    with tarfile.open(fileobj=io.BytesIO(layers[-1])) as archive:
        assert archive.getnames() == ["opt", "opt/x"]
