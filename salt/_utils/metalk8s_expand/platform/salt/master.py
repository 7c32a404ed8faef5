"""The Salt master's identity, and its options for this extension."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.hints import Command, Hint
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from metalk8s_expand.platform.salt_calls.master import read_master_id
from metalk8s_expand.platform.sanitize import sanitize

MASTER_SUFFIX = "_master"


def read_master_key(opts: Mapping[str, Any]) -> str:
    """Return the master's public key in PEM format, or an empty string if it is unreadable."""
    try:
        return (Path(str(opts["pki_dir"])) / "master.pub").read_text(encoding="utf-8")
    except OSError:
        return ""


def read_master_fingerprint(opts: Mapping[str, Any]) -> str:
    key = read_master_key(opts)
    return compute_fingerprint(key) if key.strip() else ""


def get_configured_id(opts: Mapping[str, Any]) -> str:
    """Return the minion ID of the master's own pillar, based on the master's configuration file.

    Salt compiles a pillar for the master as if it were a minion with an ID such as
    ``bootstrap_master``. ``get_pillar_id`` derives that ID from ``opts["id"]``. Use this function
    instead where ``opts["id"]`` is a real minion's ID, as it is while a minion's pillar is
    compiled.
    """
    return get_pillar_id({"id": read_master_id(str(opts.get("conf_file")))})


def get_pillar_id(opts: Mapping[str, Any]) -> str:
    """Return the ID for which Salt compiles the master's pillar, such as ``bootstrap_master``.

    This is ``opts["id"]``, with the suffix ``_master`` added if it is missing, as it is in the
    options of salt-ssh and in the master's configuration file.
    """
    name = str(opts["id"])
    return name if name.endswith(MASTER_SUFFIX) else name + MASTER_SUFFIX


def get_master_node(opts: Mapping[str, Any]) -> str:
    """Return the name of the node that the Salt master runs on."""
    return get_pillar_id(opts).removesuffix(MASTER_SUFFIX)


def read_extension_options(opts: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the ``metalk8s_expand`` master option. Raises SettingsError if it is not a mapping."""
    options = opts.get("metalk8s_expand") or {}
    if not isinstance(options, Mapping):
        raise SettingsError(
            f"metalk8s_expand in the master's configuration is {sanitize(repr(options))}, not a"
            " mapping, so nothing was changed",
            code="invalid-master-config",
            hint=Hint(
                "write each option below it as KEY: VALUE, with a space after the colon"
                " and without a dash; find the file: ",
                Command("grep -r ^metalk8s_expand /etc/salt/master*"),
            ),
        )
    return options
