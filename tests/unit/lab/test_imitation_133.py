"""Test the tree and the configuration of the lab's imitation of MetalK8s 133."""

import ast
import re
import shutil
import tarfile
from pathlib import Path

import pytest
import yaml
from metalk8s_lab import bootstrap, imitation_133, settings
from metalk8s_lab.errors import LabError
from metalk8s_lab.lab import Lab


def make_settings(salt_version="3002.9", tree="133", install="synced"):
    return settings.Settings(Path("/s"), Path("/c"), salt_version, None, install, tree)


@pytest.fixture(scope="module")
def tree(tmp_path_factory):
    salt = bootstrap.REPOSITORY / "salt"
    tree = tmp_path_factory.mktemp("tree")
    for name in bootstrap.METALK8S_DIRECTORIES:
        shutil.copytree(salt / name, tree / bootstrap.SERVED_PATHS[name])
    bootstrap._overlay_imitation(tree)
    library = tmp_path_factory.mktemp("private") / "library"
    imitation_133.write_library(salt, library)
    imitation_133.overlay(tree, library)
    return tree


def test_deployment_installs_python_first(tree):
    text = (tree / "metalk8s/orchestrate/deploy_node.sls").read_text()

    assert text.index("Install python36:") < text.index("Set grains ssh:")


def test_etcd_has_only_the_probes_of_133(tree):
    text = (tree / "metalk8s/roles/etcd/files/manifest.yaml.j2").read_text()

    assert re.findall(r'(\w+)Probe:\n.*path: "?(/\w+)', text) == [
        ("startup", "/health"),
        ("liveness", "/health"),
    ]


def test_plugins_are_python_3_6(tree):
    plugins = list(tree.glob("_*/*.py"))

    assert plugins
    for path in plugins:
        ast.parse(path.read_text(), str(path), feature_version=(3, 6))


def test_library_is_served_only_as_an_archive(tree):
    with tarfile.open(tree / "metalk8s/lab-library.tar") as archive:
        assert {"./call_plugin.py", "./_utils/metalk8s_expand/__init__.py"} <= {*archive.getnames()}
    assert not (tree / "_utils").exists()


@pytest.mark.parametrize("filename", ["99-metalk8s.conf", "minion"])
def test_configuration_has_no_options_of_salt_3006(filename):
    config = yaml.safe_load(bootstrap.render_template(Lab(make_settings()), filename))

    assert config.keys().isdisjoint({"features", "minimum_auth_version"})


def test_bootstrap_node_is_deployed_with_the_real_plugins():
    config = yaml.safe_load(bootstrap.render_template(Lab(make_settings()), "local-minion"))

    assert config["file_roots"] == {
        "metalk8s-133.0.0": ["/etc/salt/lab-library", "/srv/scality/metalk8s-133.0.0/salt"]
    }


def test_patch_that_no_longer_applies_is_an_error():
    with pytest.raises(LabError, match="cannot patch minion for MetalK8s 133: 0 matches"):
        imitation_133.patch_template("minion", "id: bootstrap\n")


@pytest.mark.parametrize(
    ("options", "hint"),
    [
        ({"salt_version": "3006.27"}, "together, or neither"),
        ({"tree": "134"}, "together, or neither"),
        ({"install": "wheel"}, "unset LAB_INSTALL"),
    ],
)
def test_settings_that_do_not_work_together_are_rejected(options, hint):
    with pytest.raises(LabError, match=hint):
        settings.check_combination(make_settings(**options))
