"""Keep an orchestration from pinging every minion while it is rendered.

MetalK8s's ``deploy_node`` calls ``manage.up`` to learn whether the node's minion responds. That
sends a job to every minion, and waits for each one that is down. A job that renders this SLS first
asks only the node. Calls with arguments, states and nested orchestrations are unaffected.
"""

SLS = "metalk8s_expand_presence"
SOURCE = """#!py
from functools import wraps

from salt.state import HighState


def run():
    functions = HighState.get_active().state.functions
    # Salt 3006 returns a proxy that looks the name up on each call, and would find the replacement.
    run_runner = getattr(functions["saltutil.runner"], "func", functions["saltutil.runner"])
    node = __pillar__.get("orchestrate", {}).get("node_name")

    @wraps(run_runner)
    def run_for_node(name, *arguments, **keywords):
        if node and name == "manage.up" and not arguments and not keywords:
            keywords = {"tgt": [node], "tgt_type": "list"}
        return run_runner(name, *arguments, **keywords)

    functions["saltutil.runner"] = run_for_node
    # Salt 3002 has a second table for templates that write ``salt.saltutil.runner``.
    if isinstance(functions.loaded_modules, dict):
        module = functions.loaded_modules["saltutil"]
        module["runner"] = module.runner = run_for_node
    return {}
"""
