"""Test that image archives have the format of container runtimes and are reproducible."""

import hashlib
import io
import json
import os
import tarfile

import pytest
from metalk8s_lab.builders import binaries, images, tarball
from metalk8s_lab.builders.images import Image
from metalk8s_lab.builders.tarball import Entry


@pytest.fixture
def program(tmp_path):
    path = tmp_path / "program"
    path.write_bytes(b"\x7fELF")
    return path


@pytest.fixture
def image(program):
    entries = (
        Entry("usr/bin/program", 0o755, source=program),
        Entry("bin", link="usr/bin"),
        Entry("tmp", 0o1777),
    )
    return Image("program", "registry.example/program:1.0", ("/usr/bin/program",), entries)


def read_archive(path):
    with tarfile.open(path) as archive:
        return {
            member.name: (member, archive.extractfile(member).read() if member.isfile() else None)
            for member in archive
        }


def test_archive_manifest_names_config_layer_and_reference(image, tmp_path):
    images.write(image, tmp_path / "image.tar")
    contents = read_archive(tmp_path / "image.tar")
    (manifest,) = json.loads(contents["manifest.json"][1])
    assert manifest["RepoTags"] == ["registry.example/program:1.0"]
    config, layer = contents[manifest["Config"]][1], contents[manifest["Layers"][0]][1]
    assert manifest["Config"] == f"{hashlib.sha256(config).hexdigest()}.json"
    assert json.loads(config)["rootfs"]["diff_ids"] == [
        f"sha256:{hashlib.sha256(layer).hexdigest()}"
    ]
    assert json.loads(config)["config"]["Entrypoint"] == ["/usr/bin/program"]
    assert json.loads(config)["config"]["Env"][0].startswith("PATH=/usr/local/sbin:")


def test_layer_contains_the_files_of_the_image(image, tmp_path):
    images.write(image, tmp_path / "image.tar")
    layer = next(
        content
        for name, (_, content) in read_archive(tmp_path / "image.tar").items()
        if name.endswith("/layer.tar")
    )
    with tarfile.open(fileobj=io.BytesIO(layer)) as archive:
        members = {member.name: member for member in archive}
    assert list(members) == ["bin", "tmp", "usr", "usr/bin", "usr/bin/program"]
    assert members["bin"].linkname == "usr/bin"
    assert (members["tmp"].mode, members["usr/bin/program"].mode) == (0o1777, 0o755)


def test_same_files_make_the_same_bytes(image, program, tmp_path):
    images.write(image, tmp_path / "a.tar")
    os.utime(program, (1, 1))
    images.write(image, tmp_path / "b.tar")
    assert (tmp_path / "a.tar").read_bytes() == (tmp_path / "b.tar").read_bytes()


def test_archive_members_belong_to_root_and_have_no_time(image, tmp_path):
    images.write(image, tmp_path / "image.tar")
    assert {
        (member.uid, member.gid, member.mtime)
        for member, _ in read_archive(tmp_path / "image.tar").values()
    } == {(0, 0, 0)}


def test_duplicate_entry_name_raises_value_error(tmp_path):
    with pytest.raises(ValueError, match="etc/passwd is given twice"):
        tarball.write(
            tmp_path / "x.tar", [Entry("etc/passwd", content=b""), Entry("etc/passwd", content=b"")]
        )


def test_tree_keeps_links_and_omits_filtered_paths(tmp_path):
    (tmp_path / "lib/tests").mkdir(parents=True)
    (tmp_path / "lib/tests/test_x.py").write_text("")
    (tmp_path / "lib/x.py").write_text("")
    (tmp_path / "lib64").symlink_to("lib")
    contents = {
        entry.name: entry.link
        for entry in tarball.walk_tree(tmp_path, "opt/x", lambda path: "tests" not in path)
    }
    assert contents == {"opt/x/lib/x.py": None, "opt/x/lib64": "lib"}


def test_all_images_contain_every_image_of_the_cluster(tmp_path):
    names = binaries.CLUSTER_PROGRAMS
    (tmp_path / "image/usr/sbin").mkdir(parents=True)
    (tmp_path / "image/usr/sbin/nft").write_text("")
    (tmp_path / "libc/usr/lib64").mkdir(parents=True)
    (tmp_path / "libc/usr/lib64/ld-linux-x86-64.so.2").write_text("")
    (tmp_path / "applets").write_text("sh\nbusybox\nwget\n")
    programs = {name: tmp_path / name for name in names}
    all_images = [
        *images.define_cluster_images(programs, tmp_path),
        images.define_salt_master_image([]),
    ]
    contents = {image.reference: image for image in all_images}
    assert sorted(contents) == [
        "docker.io/flannel/flannel:v0.26.7",
        "docker.io/library/busybox:1.37",
        "docker.io/library/nginx:1.26",
        "docker.io/metalk8s/salt-master:lab",
        "registry.k8s.io/coredns/coredns:v1.8.4",
        "registry.k8s.io/etcd:3.6.5-0",
        "registry.k8s.io/kube-apiserver:v1.34.3",
        "registry.k8s.io/kube-controller-manager:v1.34.3",
        "registry.k8s.io/kube-proxy:v1.34.3",
        "registry.k8s.io/kube-scheduler:v1.34.3",
        "registry.k8s.io/pause:3.10.1",
    ]
    proxy = {entry.name for entry in contents["registry.k8s.io/kube-proxy:v1.34.3"].entries}
    assert {
        "usr/local/bin/kube-proxy",
        "usr/sbin/nft",
        "etc/passwd",
        "etc/nsswitch.conf",
        "tmp",
    } <= proxy
    images_by_name = {image.name: image for image in contents.values()}
    kubernetes = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
    for name in (*kubernetes, "coredns", "etcd", "pause"):
        files = {entry.name for entry in images_by_name[name].entries}
        assert {"lib64", "usr/lib64/ld-linux-x86-64.so.2"} <= files
