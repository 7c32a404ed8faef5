"""Compile pillars with real Salt. As a script, it does so for Salt 3002 on Python 3.6."""

import copy
import json
import sys

import salt.config
import salt.loader
import salt.pillar


def compile_pillars(config_file, requests):
    """Return the pillar, or the exception's name, for each pair of a minion and master options."""
    master_opts = salt.config.master_config(config_file)
    # Loading these for each pillar would take most of the time.
    functions = salt.loader.minion_mods(
        {**master_opts, "grains": {}, "file_client": "local"}, whitelist=["cmd", "file"]
    )
    pillars = []
    for minion, options in requests:
        opts = {**master_opts, **copy.deepcopy(options)}
        compiler = salt.pillar.Pillar(opts, {"id": minion}, minion, None, functions=functions)
        try:
            pillars.append(json.loads(json.dumps(compiler.compile_pillar())))
        except (AttributeError, TypeError) as error:
            pillars.append({"raised": type(error).__name__})
        assert opts["pillar_roots"] == options["pillar_roots"]
    return pillars


if __name__ == "__main__":
    json.dump(compile_pillars(*json.load(sys.stdin)), sys.stdout)
