"""Turn states of an orchestration into successful no-ops, without changing its files.

Salt's ``exclude`` would fail every state that requires an excluded one, and Salt considers that
correct: https://github.com/saltstack/salt/issues/55550. Instead, the job runs a second SLS that
extends each state with two arguments:

* ``creates: /`` makes Salt consider the state done, whatever has triggered it.
* ``onchanges``, on a state that never changes, usually skips it before Salt evaluates ``creates``.
  That evaluation takes seconds, because ``State.call`` in salt/state.py loads every state module
  in search of a ``mod_run_check``.

The same SLS can give other states new arguments.
"""

SLS = "metalk8s_expand_no_ops"
# The job's pillar lists the state IDs under this key.
PILLAR_KEY = "metalk8s_expand_no_ops"
# This key of the ``orchestrate`` pillar has the new arguments, by state ID.
OVERRIDES_KEY = "metalk8s_expand_overrides"
# The ID of the state that never changes.
UNCHANGED_STATE = "metalk8s_expand_unchanged"

# Extending a missing ID is an error, and a state can disappear between the plan and the job if its
# template depends on the cluster. Only Python can see which states the job has rendered.
SOURCE = f"""#!py
from copy import deepcopy

from salt.state import HighState

# These fail on a state that onchanges has skipped. A false match only costs time.
INCOMPATIBLE_REQUISITES = ("prereq", "require_any", "watch_any")


def run():
    states = HighState.get_active().building_highstate
    no_op = {{"creates": "/"}}
    if not any(requisite in repr(states) for requisite in INCOMPATIBLE_REQUISITES):
        no_op["onchanges"] = [{{"test": "{UNCHANGED_STATE}"}}]
    overrides = dict(__pillar__.get("orchestrate", {{}}).get("{OVERRIDES_KEY}", {{}}))
    for state_id in __pillar__["{PILLAR_KEY}"]:
        overrides[state_id] = deepcopy(no_op)
    extensions = {{}}
    for state_id, arguments in overrides.items():
        for module in states.get(state_id, ()):
            if not module.startswith("__"):
                items = [{{key: value}} for key, value in arguments.items()]
                extensions.setdefault(state_id, {{}})[module] = items
    return {{"{UNCHANGED_STATE}": "test.nop", "extend": extensions}}
"""
