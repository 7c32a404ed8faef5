"""The Salt master: its configuration, its files and its orchestrations."""

from __future__ import annotations

import copy
import json
import os
import shutil
from pathlib import Path

import salt.config

from metalk8s_expand.deployments.metalk8s import proxies, releases
from metalk8s_expand.platform.child_process import ensure_can_fork
from metalk8s_expand.platform.salt import running_jobs, saltenv
from tests.extension import ROOT
from tests.simulation import jobs, world
from tests.simulation.machines import MASTER_KEY
from tests.simulation.minions import PATCH_SLS

IMITATION = ROOT / "lab" / "metalk8s_134"
DEFAULT_OPTIONS = salt.config.master_config(None)
ENDPOINT_SLICES = "/apis/discovery.k8s.io/v1/namespaces/kube-system/endpointslices"
VERSIONS = {
    **json.loads((IMITATION / "metalk8s/versions.json").read_text()),
    "kubernetes": {"version": "1"},
}
PILLAR = {
    "networks": {"pod": "10.233.0.0/16", "service": "10.96.0.0/12"},
    "metalk8s": {"ca": {"minion": "boot"}},
}


class Master:
    def __init__(self, cluster, directory):
        self._cluster = cluster
        self.tree = directory / "tree"
        self.jobs = {}
        self.is_ready = True
        # The pillar apart from the declaration.
        self.pillar = copy.deepcopy(PILLAR)
        # The processes of orchestrations that the runner has not started.
        self.other_runners = []
        self.opts = {
            **DEFAULT_OPTIONS,
            "id": "boot_master",
            "conf_file": str(directory / "master"),
            "cachedir": str(directory / "cache"),
            "pki_dir": str(directory),
            "known_hosts_file": str(directory / "known_hosts"),
            "extension_modules": str(directory / "ext"),
            "file_roots": {cluster.saltenv: [str(self.tree)]},
            "pillar_roots": {"base": [str(directory / "pillar")]},
        }
        (directory / "cache").mkdir(parents=True)
        (directory / "master.pub").write_text(MASTER_KEY)
        # Logins to the simulated machines need no declared key.
        (directory / "known_hosts").write_text("* ssh-ed25519 AAAA\n")
        if cluster.is_metalk8s:
            self._lay_out_metalk8s(directory)
        else:
            shutil.copytree(ROOT / "salt/orchestrate", self.tree / "metalk8s/orchestrate")
        self.write_sls(PATCH_SLS)

    def _lay_out_metalk8s(self, directory):
        """Provide what Salt needs to render the imitation's ``deploy_node``."""
        shutil.copytree(IMITATION / "metalk8s/orchestrate", self.tree / "metalk8s/orchestrate")
        _write(self.tree / proxies.TEMPLATE, "")
        _write(self.tree / "metalk8s/versions.json", json.dumps(VERSIONS))
        for sls in (releases.KUBELET_PACKAGES, releases.SYSTEM_SETTINGS, releases.IMAGE_MACRO):
            self.write_sls(sls.name)
        module = (IMITATION / "_modules/metalk8s.py").read_text()
        _write(directory / "ext/modules/metalk8s.py", module)
        _write(directory / "pillar/top.sls", json.dumps({"base": {"*": ["cluster"]}}))
        _write(directory / "pillar/cluster.sls", json.dumps(PILLAR))

    def locate_sls(self, sls):
        return self.tree / f"{sls.replace('.', '/')}.sls"

    def write_sls(self, sls, source=""):
        _write(self.locate_sls(sls), source)

    def edit_sls(self, sls, old, new):
        source = self.locate_sls(sls).read_text()
        assert old in source
        self.write_sls(sls, source.replace(old, new))

    def read_cache(self):
        """Return the content of the extension's files in the cache, by relative path."""
        paths = (path for path in self._cache.rglob("*") if path.is_file())
        return {path.relative_to(self._cache): path.read_bytes() for path in paths}

    def restore_cache(self, files):
        shutil.rmtree(self._cache, ignore_errors=True)
        self._cache.mkdir(mode=0o700, parents=True)
        for path, content in files.items():
            (self._cache / path).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self._cache / path).write_bytes(content)

    @property
    def _cache(self):
        return Path(self.opts["cachedir"], "metalk8s_expand")

    def set_ready(self, is_ready):
        """Set the readiness of the master's Pod, and of its endpoint."""
        self.is_ready = is_ready
        endpoint = {
            "addresses": [self._cluster.addresses["boot"]],
            "conditions": {"ready": is_ready},
        }
        metadata = {"name": "salt-master", "labels": {"kubernetes.io/service-name": "salt-master"}}
        self._cluster.kube.put(ENDPOINT_SLICES, {"metadata": metadata, "endpoints": [endpoint]})

    @property
    def running_jobs(self):
        return {jid: job for jid, job in self.jobs.items() if job.ended is None}

    def kill_jobs(self):
        for job in self.running_jobs.values():
            job.ended = self._cluster.clock.time

    # The methods of Salt's file server.

    def find_file(self, path, env):
        paths = [os.path.join(root, path) for root in self.opts["file_roots"].get(env, ())]
        return {"path": next(filter(os.path.isfile, paths), "")}

    def envs(self):
        return list(self.opts["file_roots"])

    # The functions of ``running_jobs``.

    def list_runners(self, opts):
        self._cluster.send(world.LIST_RUNNERS, lambda: None, is_remote=False)
        command = ("fun=state.orchestrate",)
        ours = [running_jobs.RunnerProcess(command, 7, jid) for jid in self.running_jobs]
        return ours + self.other_runners

    def kill_runner(self, runner):
        if runner in self.other_runners:
            self.other_runners.remove(runner)
        else:
            self.jobs[runner.job].ended = self._cluster.clock.time

    # The methods of ``Orchestrations``.

    def generate_job_id(self):
        return str(round(self._cluster.clock.time * 1000) * 1000 + len(self.jobs))

    def start(self, jid, sls, env, pillar, no_ops=()):
        ensure_can_fork()
        cluster = self._cluster
        deployment = jobs.MetalK8sDeployment if cluster.is_metalk8s else jobs.StandaloneDeployment
        job_class, event = {
            saltenv.PREPARE_NODE_SLS: (jobs.Preparation, "preparation started"),
            saltenv.DEPLOY_NODE_SLS: (deployment, "deployment started"),
        }[sls]

        def start():
            job = self.jobs[jid] = job_class(cluster, pillar["orchestrate"], no_ops)
            cluster.record(event, job.node)
            if job_class is jobs.MetalK8sDeployment and job.drains:
                cluster.workloads.note_drain(job.node)

        cluster.send(f"start {sls}", start, is_change=True, is_remote=False)

    def result(self, jid):
        job = self.jobs.get(jid)
        return self._cluster.send("poll a job", lambda: job and job.result, is_remote=False)

    def is_running(self, jid):
        return jid in self.jobs and self.jobs[jid].ended is None

    def is_dead(self, jid):
        return not self.is_running(jid) and self.result(jid) is None

    def pop_started_states(self, jid):
        return []

    def forget_states(self, jid):
        """No events are kept."""


def _write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)
