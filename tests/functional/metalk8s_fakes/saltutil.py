"""Replace Salt's module, through which an orchestration reaches minions and runners.

Every minion succeeds without a change. This must stay valid Python 3.6.
"""

import inspect
import json
from pathlib import Path

import salt.runner

FAKES = Path("/run/fakes")
STATE = {"result": True, "changes": {}, "comment": "", "name": "a", "__run_num__": 0}


def _record(function, target, **details):
    with (FAKES / "calls").open("a") as calls:
        print(json.dumps({"function": function, "target": target, **details}), file=calls)


def is_running(fun):
    return []


def cmd(tgt, fun, arg=(), kwarg=None, ssh=False, **options):
    # Each pillar asks for the Solutions.
    if fun == "metalk8s_solutions.list_available":
        return {tgt: {"ret": {}, "retcode": 0}}
    _record(fun, tgt, arg=arg, kwarg=kwarg, ssh=ssh, timeout=options.get("timeout"))
    result = {"ret": True, "retcode": 0}
    if fun in ("state.sls", "state.highstate"):
        result.update(ret={"test_|-a_|-a_|-nop": STATE}, out="highstate")
    return {name: dict(result) for name in tgt.split(",")}


def runner(name, **keywords):
    if name == "manage.up":
        return (FAKES / "up").read_text().split()
    if name == "mine.get":
        return {keywords["tgt"]: "192.0.2.8"}
    arguments = {key: value for key, value in keywords.items() if key[0] != "_"}
    arguments.pop("full_return", None)
    _record(name, arguments.get("tgt") or arguments.get("minion") or arguments.get("mods"))
    function = salt.runner.Runner(dict(__opts__)).functions[name]
    if arguments.get("mods") != ["metalk8s.orchestrate.register_etcd"]:
        # The others wait for a minion, or apply an add-on.
        inspect.signature(getattr(function, "func", function)).bind(**arguments)
        return {"success": True, "return": True}
    result = function(saltenv=keywords["__env__"], **arguments)
    return {"success": not result["retcode"], "return": result}
