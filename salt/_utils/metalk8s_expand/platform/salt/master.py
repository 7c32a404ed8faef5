"""The Salt master's identity, and its options for this extension."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.messages import Command, Hint, Notice
from metalk8s_expand.platform.parsing.reader import suggest
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from metalk8s_expand.platform.salt.in_process.dispatch import bind
from metalk8s_expand.platform.sanitize import sanitize

MASTER_SUFFIX = "_master"
OPTION_PREFIX = "metalk8s_expand:"
OPTIONS = ("kubeconfig", "context", "keep_reports")
_LAB_OPTIONS = ("artifacts", "probe_sources")
# The installer sets metalk8s_expand_tree.
_LOOKS_LIKE_OPTION = re.compile(r"(?i)metalk8s[-_.]?expand(?!_tree$)")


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
    """Like ``get_pillar_id``, where ``opts["id"]`` is a minion's, as while its pillar compiles."""
    return get_pillar_id(bind("salt.config.master_config")(str(opts.get("conf_file"))))


def get_pillar_id(opts: Mapping[str, Any]) -> str:
    """Return the ID for which Salt compiles the master's pillar, such as ``bootstrap_master``.

    The suffix is missing in the options of salt-ssh, and in the master's configuration file.
    """
    name = str(opts["id"])
    return name if name.endswith(MASTER_SUFFIX) else name + MASTER_SUFFIX


def get_master_node(opts: Mapping[str, Any]) -> str:
    """Return the name of the node that the Salt master runs on."""
    return get_pillar_id(opts).removesuffix(MASTER_SUFFIX)


def read_extension_options(opts: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the options below ``metalk8s_expand``. Raises SettingsError if that is not a mapping.

    An option may also be the top-level key ``metalk8s_expand:NAME``. The nested key overrides it.
    """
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
    flat = {name: opts[OPTION_PREFIX + name] for name in OPTIONS if OPTION_PREFIX + name in opts}
    return {**flat, **options}


def find_ignored_options(opts: Mapping[str, Any]) -> list[Notice]:
    """Return a warning for each master option that looks like ours, but has no effect."""
    options = read_extension_options(opts)
    known = [OPTION_PREFIX + name for name in OPTIONS]
    keys = [f"{OPTION_PREFIX}{name}" for name in options if name not in _LAB_OPTIONS]
    keys += [key for key in opts if key != "metalk8s_expand" and _LOOKS_LIKE_OPTION.match(str(key))]
    reasons = {key: suggest(key, known) for key in keys if key not in known}
    for key, name in zip(known, OPTIONS, strict=True):
        if key in opts and opts[key] != options[name]:
            reasons[key] = f"{name} below metalk8s_expand takes precedence; delete one of them"
    return [
        Notice("master-option-ignored", f"the master option {sanitize(key)} is ignored: {reason}")
        for key, reason in reasons.items()
    ]
