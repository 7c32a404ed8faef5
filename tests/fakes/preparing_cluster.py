"""A MetalK8s cluster in memory whose tree has the states that prepare a host."""

from __future__ import annotations

from metalk8s_expand.cluster.hosts.minion_key import ACCEPTED
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.platform.salt.saltenv import PREPARATION
from tests.fakes.metalk8s_cluster import MetalK8sCluster
from tests.fakes.minions import FakeMinions

PREPARATION_S = 20


class PreparingCluster(MetalK8sCluster):
    def __init__(self, directory, patches):
        super().__init__(directory, patches)
        # The ``orchestrate`` pillar of the last job, by SLS and node.
        self.options = {}
        self.preparations = []
        # The comment with which a host's preparation fails, and what MetalK8s's checks find there.
        self.preparation_failures = {}
        self.check_failures = {}
        self.checked_roles = {}
        self.minions.accepted = self._list_accepted
        for sls in (releases.KUBELET_PACKAGES, releases.SYSTEM_SETTINGS, releases.IMAGE_MACRO):
            path = self.tree / f"{sls.names[0].replace('.', '/')}.sls"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()

    def prepare(self, *arguments, **keywords):
        return self.call("prepare", *arguments, **keywords)

    def start(self, jid, sls, saltenv, pillar, no_ops=()):
        super().start(jid, sls, saltenv, pillar, no_ops)
        job = self.jobs[jid]
        self.options[sls, job.node] = pillar["orchestrate"]
        if sls == PREPARATION:
            self.preparations.append(job)

    def _list_accepted(self, names=None):
        accepted = FakeMinions.accepted(self.minions, names)
        return accepted & {*self.minions.keys.known, *self.kube.nodes_by_name}

    def _run_states(self, job):
        if job not in self.preparations:
            return (yield from super()._run_states(job))
        yield from self._pause(PREPARATION_S / 2)
        self.minions.keys.known[job.node] = (ACCEPTED, f"BEGIN\n{job.node}\nEND\n")
        yield from self._pause(PREPARATION_S / 2)
        failure = self.preparation_failures.get(job.node)
        return failure and ("Install the packages", failure)

    def _ask_minions(self, names, function, arguments, *more, **keywords):
        returns = super()._ask_minions(names, function, arguments, *more, **keywords)
        if function != "metalk8s_checks.node":
            return returns
        self.checked_roles.update(dict.fromkeys(returns, arguments[0]["roles"]))
        return {name: self.check_failures.get(name, True) for name in returns}
