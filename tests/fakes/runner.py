"""Fake cluster, master and pillar for the functions of the runner."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable, Mapping
from typing import Any

import mock

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.commands import boundary
from metalk8s_expand.commands.context import CommandContext
from metalk8s_expand.runs.output.progress import Progress
from tests.extension import ROOT
from tests.fakes.nodes import READY

PLAIN_TYPES = (dict, list, tuple, str, int, float, bool, type(None))
PILLAR: dict[str, Any] = {
    "defaults": {"version": "2.0"},
    "nodes": {
        "w-1": {"profile": "worker", "address": "192.0.2.3"},
        "w-2": {"profile": "worker", "address": "192.0.2.4"},
        "i-1": {"profile": "infra", "address": "192.0.2.5"},
    },
}


def load_runner(opts, create_context):
    """Load the runner plugin as Salt does, but let ``create_context`` provide its context."""
    path = ROOT / "salt" / "_runners" / "metalk8s_expand.py"
    spec = importlib.util.spec_from_file_location("runner_under_test", path)
    plugin = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(plugin)
    vars(plugin).update(__opts__=opts, __context__={}, _context=create_context)
    return plugin


class RunnerCalls:
    """Calls the functions of the real runner plugin with a fake context.

    Errors are raised instead of being returned as Salt would see them. Attributes that the plugin
    does not have come from the context.
    """

    def __init__(self, ctx: CommandContext) -> None:
        self.ctx = ctx
        with mock.patch.object(
            boundary, "runner_boundary", lambda *_, **__: lambda function: function
        ):
            self._plugin = load_runner(ctx.opts, lambda: self.ctx)

    @classmethod
    def on(
        cls, opts: Mapping[str, Any], clock: Any, connect: Callable[..., ClusterContext]
    ) -> RunnerCalls:
        """Return a runner for the cluster that ``connect`` returns. Its events are recorded."""
        progress = Progress(opts, clock)
        return cls(CommandContext(opts, clock, progress, Heard(), connect(opts)))  # type: ignore[arg-type]

    @property
    def minions(self) -> Any:
        return self.ctx.cluster.minions()

    def __getattr__(self, name: str) -> Any:
        function = getattr(self._plugin, name, None)
        if getattr(function, "__module__", None) != self._plugin.__name__:
            return getattr(self.ctx, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            result = function(*args, **kwargs)
            assert_serializable(result)
            return result

        return call


def assert_serializable(value: Any, path: str = "result") -> None:
    """Fail unless all of Salt's outputters can print the value. YAML rejects enums, for example."""
    assert type(value) in PLAIN_TYPES, f"{path} is a {type(value).__name__}"
    if isinstance(value, dict):
        for key, item in value.items():
            assert_serializable(key, f"a key of {path}")
            assert_serializable(item, f"{path}.{key}")
    elif isinstance(value, (list, tuple)):
        for item in value:
            assert_serializable(item, f"{path}[]")


class Heard:
    """A fake event bus that records the events fired on it."""

    def __init__(self) -> None:
        self.events: list[tuple[str, Mapping[str, Any]]] = []

    def fire(self, tag: str, payload: Mapping[str, Any]) -> bool:
        self.events.append((tag, payload))
        return True


def node(name: str, deployed: bool = True) -> dict[str, Any]:
    """Return a declared Node as the API returns it."""
    body = manifest.build_manifest(settings.parse(PILLAR).node(name))
    return {**body, "status": {**READY, "nodeInfo": {"kubeletVersion": "v1"}} if deployed else {}}


def drifted(name: str) -> dict[str, Any]:
    """Return a deployed Node that has lost its version label.

    ``expand`` registers the Node and does not change its host.
    """
    node_obj = node(name)
    del node_obj["metadata"]["labels"][manifest.VERSION_LABEL]
    node_obj["metadata"]["uid"] = f"uid-{name}"
    return node_obj
