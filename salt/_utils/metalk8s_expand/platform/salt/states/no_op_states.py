"""Turn states of an orchestration into successful no-ops, without changing its files.

Salt's ``exclude`` would fail every state that requires an excluded one. Instead, the job runs a
second SLS that extends each state with ``creates: /``, which Salt then considers done.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.platform.salt import cache

SLS = "metalk8s_expand_no_ops"
# The job's pillar lists the state IDs under this key.
PILLAR_KEY = "metalk8s_expand_no_ops"

# Extending a missing ID is an error, and a state can disappear between the plan and the job if its
# template depends on the cluster. Only Python can see which states the job has rendered.
_SOURCE = f"""#!py
from salt.state import HighState


def run():
    states = HighState.get_active().building_highstate
    extensions = {{}}
    for state_id in __pillar__["{PILLAR_KEY}"]:
        for module in states.get(state_id, ()):
            if not module.startswith("__"):
                extensions.setdefault(state_id, {{}})[module] = [{{"creates": "/"}}]
    return {{"extend": extensions}}
"""


def serve_sls(opts: Mapping[str, Any], saltenv: str) -> dict[str, Any]:
    """Write ``SLS`` to the master's cache, and return the options with which a job finds it.

    The SLS is not shipped in a saltenv, because a wheel can be used without any ``file_roots``.
    """
    directory = str(cache.ensure_directory(opts) / "sls")
    cache.store_file(directory, f"{SLS}.sls", _SOURCE)
    file_roots = opts["file_roots"]
    # Salt falls back to __env__ only for a saltenv that has no roots of its own.
    fallback_roots = [root.replace("__env__", saltenv) for root in file_roots.get("__env__", ())]
    roots = file_roots.get(saltenv, fallback_roots)
    return {
        "file_roots": {**file_roots, saltenv: [*roots, directory]},
        "fileserver_backend": list(dict.fromkeys([*opts["fileserver_backend"], "roots"])),
    }
