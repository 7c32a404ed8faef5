"""Read the declaration and the cluster's configuration from the Salt master.

A value comes from the first of these sources that has it: MetalK8s's pillar for the master, the
BootstrapConfiguration, and ``metalk8s:cluster`` in the pillar of a master without MetalK8s.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.salt.master import get_pillar_id
from metalk8s_expand.clients.salt.pillar import PILLAR_KEY, compile_pillar, read_master_pillar
from metalk8s_expand.config import cluster_values, settings
from metalk8s_expand.config.cluster_values import ClusterConfiguration, SourcedValue
from metalk8s_expand.config.completion import complete_settings
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import SettingsError
from metalk8s_expand.sanitize import sanitize

# MetalK8s mounts its BootstrapConfiguration read-only into its Salt master.
DEFAULT_BOOTSTRAP_FILE = "/etc/metalk8s/bootstrap.yaml"
# The external pillar of MetalK8s that serves this file; its argument is the path.
EXT_PILLAR = "metalk8s"


def read_cluster_configuration(
    opts: Mapping[str, Any], pillar: Mapping[str, Any] | None = None
) -> ClusterConfiguration:
    """Return what the files of this master say, without a request to the API.

    ``pillar`` is the pillar of the master if the caller has it already.
    """
    name = get_pillar_id(opts)
    own = read_master_pillar(opts) if pillar is None else pillar
    found = cluster_values.parse_pillar(own, name).with_fallback(_bootstrap_configuration(opts))
    description = (own.get("metalk8s") or {}).get("cluster")
    if isinstance(description, Mapping):
        found = found.with_fallback(cluster_values.parse_description(description, name))
    return found


def _bootstrap_configuration(opts: Mapping[str, Any]) -> ClusterConfiguration:
    """Return what the file says that the external pillar names, or the one in the usual place."""
    import yaml

    path = DEFAULT_BOOTSTRAP_FILE
    for entry in opts.get("ext_pillar") or ():
        argument = entry.get(EXT_PILLAR) if isinstance(entry, Mapping) else None
        if isinstance(argument, Mapping):
            argument = argument.get("bootstrap_config")
        if isinstance(argument, list) and argument:
            argument = argument[0]
        if isinstance(argument, str) and argument:
            path = argument
            break
    try:
        document = yaml.safe_load(Path(path).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return ClusterConfiguration()
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        # The message of the parser would quote the line, which may hold a password.
        reason: object = "it is not YAML" + (f" at line {mark.line + 1}" if mark else "")
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
    else:
        if document is None:
            return ClusterConfiguration()
        return cluster_values.parse_bootstrap_file(document, path)
    return ClusterConfiguration(problems=(f"{path} cannot be read: {sanitize(reason)}",))


def read_raw_declaration(opts: Mapping[str, Any]) -> tuple[Settings, dict[str, Any]]:
    """Return the declaration, and what the operator has written about each node, by its name.

    Raises SettingsError with all problems, or when there is no declaration.
    """
    pillar = read_master_pillar(opts)
    declared = _parsed(pillar, opts)
    entries = (pillar[PILLAR_KEY] or {}).get("nodes") or {}
    return declared, {str(name): entry for name, entry in entries.items()}


def read_valid_declaration(
    opts: Mapping[str, Any], master_id: str | None = None
) -> tuple[Settings, Mapping[str, Any], SettingsError | None]:
    """Return the valid part of the declaration, the master's pillar, and the error of its mistakes.

    For what must work while a mistake is in the pillar.
    """
    compiled = compile_pillar(opts, master_id)
    valid, problems = settings.parse_valid(compiled.data.get(PILLAR_KEY))
    return valid, compiled.data, compiled.error or settings.build_error(problems)


def build_missing_declaration_error(opts: Mapping[str, Any]) -> SettingsError:
    """Return the error of a pillar without the key of the declaration."""
    return SettingsError(
        f"the pillar of {get_pillar_id(opts)} has no key {PILLAR_KEY}",
        hint="declare the nodes there; the example pillar/metalk8s_expand.sls has every key",
    )


def read_complete_declaration(
    opts: Mapping[str, Any], version: Callable[[], SourcedValue | None]
) -> Settings:
    """Return the declaration with the cluster's values where the operator states none.

    ``version`` returns the version that the API tells. Raises SettingsError as
    ``written_declaration``, and when the declaration contradicts the cluster.
    """
    pillar = read_master_pillar(opts)
    declared, known = _parsed(pillar, opts), read_cluster_configuration(opts, pillar)
    return complete_settings(declared, known, version)


def _parsed(pillar: Mapping[str, Any], opts: Mapping[str, Any]) -> Settings:
    if PILLAR_KEY not in pillar:
        raise build_missing_declaration_error(opts)
    return settings.parse(pillar[PILLAR_KEY])
