"""Call one function of a plugin of this project, under the lab's environment of Salt 3006.

``lab_library.call`` starts this script. They exchange lines of JSON: first the request, then any
calls of the minion's execution functions with their results, and at last the return value.
"""

import functools
import importlib.util
import json
import sys
import tempfile
from pathlib import Path

LIBRARY = Path(__file__).resolve().parent


def call_minion(function, *args, **kwargs):
    """Call an execution function in the minion that has started this script."""
    print(json.dumps({"function": function, "args": args, "kwargs": kwargs}), flush=True)
    return json.loads(sys.stdin.readline())


def load_functions(request, cachedir):
    """Return the execution functions of Salt 3006, for the minion's ID and pillar."""
    import salt.config
    import salt.features
    import salt.loader

    opts = salt.config.minion_config(None, minion_id=request["opts"]["id"])
    opts.update(
        cachedir=cachedir,
        extension_modules=cachedir,
        utils_dirs=[],
        features={"x509_v2": True},
        file_client="local",
        grains={},
        pillar=request["pillar"],
    )
    salt.features.setup_features(opts)
    return salt.loader.minion_mods(opts, utils=salt.loader.utils(opts))


def main():
    sys.path.insert(0, str(LIBRARY / "_utils"))
    request = json.loads(sys.stdin.readline())
    spec = importlib.util.spec_from_file_location("plugin", LIBRARY / request["plugin"])
    plugin = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(plugin)
    plugin.__opts__ = request["opts"]
    with tempfile.TemporaryDirectory() as cachedir:
        if request["pillar"] is None:
            plugin.__salt__ = {"publish.publish": functools.partial(call_minion, "publish.publish")}
        else:
            plugin.__salt__ = load_functions(request, cachedir)
        result = getattr(plugin, request["function"])(**request["arguments"])
    print(json.dumps({"result": result}))


if __name__ == "__main__":
    main()
