"""Turn states of an orchestration into successful no-ops, without changing its files.

Salt's ``exclude`` would fail every state that requires an excluded one. Instead, the job runs a
second SLS that extends each state with ``creates: /``, which Salt then considers done. The same
SLS can give other states new arguments.

Salt considers that failure correct: https://github.com/saltstack/salt/issues/55550.
"""

SLS = "metalk8s_expand_no_ops"
# The job's pillar lists the state IDs under this key.
PILLAR_KEY = "metalk8s_expand_no_ops"
# This key of the ``orchestrate`` pillar has the new arguments, by state ID.
OVERRIDES_KEY = "metalk8s_expand_overrides"

# Extending a missing ID is an error, and a state can disappear between the plan and the job if its
# template depends on the cluster. Only Python can see which states the job has rendered.
SOURCE = f"""#!py
from salt.state import HighState


def run():
    states = HighState.get_active().building_highstate
    overrides = dict(__pillar__.get("orchestrate", {{}}).get("{OVERRIDES_KEY}", {{}}))
    for state_id in __pillar__["{PILLAR_KEY}"]:
        overrides[state_id] = {{"creates": "/"}}
    extensions = {{}}
    for state_id, arguments in overrides.items():
        for module in states.get(state_id, ()):
            if not module.startswith("__"):
                items = [{{key: value}} for key, value in arguments.items()]
                extensions.setdefault(state_id, {{}})[module] = items
    return {{"extend": extensions}}
"""
