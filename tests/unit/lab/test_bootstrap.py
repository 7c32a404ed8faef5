"""Test that the lab can combine this project's roles with the imitation of MetalK8s."""

import shutil

from metalk8s_lab import bootstrap


def test_imitation_removes_the_etcd_promotion_from_the_master_role(tmp_path):
    for name in bootstrap.METALK8S_DIRECTORIES:
        source = bootstrap.REPOSITORY / "salt" / name
        shutil.copytree(source, tmp_path / bootstrap.SERVED_PATHS[name])

    bootstrap._overlay_imitation(tmp_path)

    master_role = (tmp_path / "metalk8s/roles/master/init.sls").read_text()
    assert "Promote the etcd member" not in master_role
