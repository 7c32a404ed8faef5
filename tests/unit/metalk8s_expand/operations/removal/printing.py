"""What an operator sees of a removal's plan."""

import mock


def print_dry_run(cluster, names, **arguments):
    with mock.patch.dict(cluster.opts, {"__cli": "salt-run", "output": None}):
        return cluster.remove(names, dry_run=True, **arguments)["text"]
