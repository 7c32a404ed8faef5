"""
The salt-ssh roster of the hosts that a run is installing. Operators use ``metalk8s_expand``.

salt-ssh asks the roster again for each state. This one only reads the entry that the run has
stored, so it needs neither the pillar nor the library, and runs on Python 3.6.
"""

import json
from pathlib import Path

from salt.exceptions import SaltClientError


def targets(tgt, tgt_type="glob", **kwargs):
    """
    Return the roster entry of one host.

    tgt
        The exact name of the node.
    tgt_type
        Ignored.

    Raises SaltClientError if no run is installing that host.

    CLI Example:

    .. code-block:: bash

        salt-ssh --roster metalk8s_expand_preparing worker-1 test.ping
    """
    path = Path(__opts__["cachedir"], "metalk8s_expand", "roster", Path(f"{tgt}.json").name)
    try:
        return {tgt: json.loads(path.read_text(encoding="utf-8"))}
    except (OSError, ValueError) as error:
        # Given an empty roster, salt-ssh would connect to any host of that name.
        raise SaltClientError(f"cannot read the SSH settings of {tgt}: {error}") from error
