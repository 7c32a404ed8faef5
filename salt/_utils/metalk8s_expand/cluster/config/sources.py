"""Read the declaration and the cluster's configuration from the Salt master.

Each value of the cluster's configuration comes from the first of these that has it: MetalK8s's
pillar for the master, the BootstrapConfiguration file, and ``metalk8s:cluster`` in the pillar of a
master without MetalK8s.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from metalk8s_expand.cluster.config import cluster_values, settings
from metalk8s_expand.cluster.config.arguments import match_names, reject_arguments, split_names
from metalk8s_expand.cluster.config.cluster_values import ClusterConfiguration, SourcedValue
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.pillar_guard.isolation import is_guard
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.messages import Hint, Notice, build_command
from metalk8s_expand.platform.parsing.schema import as_mapping
from metalk8s_expand.platform.salt.master import get_pillar_id
from metalk8s_expand.platform.salt.pillar import (
    PILLAR_KEY,
    RUN_KEY,
    compile_pillar,
    find_pillar_file,
    read_master_pillar,
)
from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)

# MetalK8s mounts its BootstrapConfiguration read-only into its Salt master.
DEFAULT_BOOTSTRAP_FILE = "/etc/metalk8s/bootstrap.yaml"
# The external pillar of MetalK8s that serves this file; its argument is the path.
EXT_PILLAR = "metalk8s"


def read_complete_declaration(
    opts: Mapping[str, Any], read_version: Callable[[], SourcedValue | None]
) -> Settings:
    """Raises SettingsError if the declaration is missing, invalid or contradicts the cluster."""
    pillar = read_master_pillar(opts)
    declared = _parse_declaration(pillar, opts)
    cluster = read_cluster_configuration(opts, pillar)
    return settings.complete_settings(declared, cluster, read_version)


def read_raw_declaration(opts: Mapping[str, Any]) -> tuple[Settings, dict[str, Any]]:
    """Return the declaration without the cluster's defaults, and each node's unparsed entry."""
    pillar = read_master_pillar(opts)
    declared = _parse_declaration(pillar, opts)
    return declared, {name: pillar[PILLAR_KEY]["nodes"][name] for name in declared.nodes}


def read_valid_declaration(
    opts: Mapping[str, Any], master_id: str | None = None
) -> tuple[Settings, Mapping[str, Any], SettingsError | None]:
    """Return the valid nodes' settings, the whole pillar, and any error instead of raising it."""
    compiled = compile_pillar(opts, master_id)
    valid, problems = settings.parse_valid_nodes(compiled.data.get(PILLAR_KEY))
    return valid, compiled.data, compiled.error or settings.build_pillar_error(problems)


def _parse_declaration(pillar: Mapping[str, Any], opts: Mapping[str, Any]) -> Settings:
    if PILLAR_KEY not in pillar:
        raise build_missing_declaration_error(opts)
    declared = settings.parse(pillar[PILLAR_KEY])
    log.debug("The declaration lists %d nodes", len(declared.nodes))
    return declared


def read_cluster_configuration(
    opts: Mapping[str, Any], pillar: Mapping[str, Any] | None = None
) -> ClusterConfiguration:
    """Read the master's files, not the API. Pass its ``pillar`` if that is already compiled."""
    pillar_id = get_pillar_id(opts)
    if pillar is None:
        pillar = read_master_pillar(opts)
    description = as_mapping(as_mapping(pillar.get("metalk8s")).get("cluster"))
    return (
        cluster_values.parse_pillar(pillar, pillar_id)
        .with_fallback(_read_bootstrap_file(_locate_bootstrap_file(opts)))
        .with_fallback(cluster_values.parse_description(description, pillar_id))
    )


def _locate_bootstrap_file(opts: Mapping[str, Any]) -> str:
    for entry in opts.get("ext_pillar") or ():
        # Salt passes a string, a list or a mapping as the arguments of an external pillar.
        match as_mapping(entry).get(EXT_PILLAR):
            case str(path) | [str(path), *_] | {"bootstrap_config": str(path)} if path:
                return path
    return DEFAULT_BOOTSTRAP_FILE


def _read_bootstrap_file(path: str) -> ClusterConfiguration:
    """A master without MetalK8s has no such file, so only other failures are ``problems``."""
    import yaml

    log.debug("Reading the BootstrapConfiguration from %s", sanitize(path))
    try:
        document = yaml.safe_load(Path(path).read_text(encoding="utf-8"))
    except FileNotFoundError:
        document = None
    except yaml.YAMLError as error:
        # The parser's own message would quote the line, which may contain a password.
        mark = getattr(error, "problem_mark", None)
        place = f" at line {mark.line + 1}" if mark else ""
        return ClusterConfiguration.from_problem(f"{path} cannot be read: it is not YAML{place}")
    except (OSError, ValueError) as error:
        reason = sanitize(getattr(error, "strerror", error))
        return ClusterConfiguration.from_problem(f"{path} cannot be read: {reason}")
    if document is None:
        return ClusterConfiguration()
    return cluster_values.parse_bootstrap_file(document, path)


def read_run_arguments(opts: Mapping[str, Any], job_pillar: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of ``expand`` that the pillar has for the SLS, or raise SettingsError.

    Some releases of Salt show an orchestration only the pillar files of its saltenv, so the files
    are read as for the declaration. ``job_pillar`` adds external pillars and the command line.
    """
    arguments = {}
    for pillar in (read_master_pillar(opts), job_pillar):
        given = pillar.get(RUN_KEY, {})
        if not isinstance(given, Mapping):
            hint = "write the arguments of expand below it, or delete it to add all declared nodes"
            reject_arguments([InvalidField(RUN_KEY, given, "is not a mapping", hint)])
        arguments.update({str(key): value for key, value in given.items()})
    return arguments


def reject_ambiguous_label(opts: Mapping[str, Any], label: object) -> None:
    """Raise SettingsError if the name of a state that changes all nodes reads as a selection."""
    declared, _, _ = read_valid_declaration(opts)
    text = ",".join(map(str, label)) if isinstance(label, list) else str(label)
    words = split_names("name", text.lower(), "a label", [])
    names = {*declared.nodes, *filter(None, (node.profile for node in declared.nodes.values()))}
    matches = [match_names([word], names) for word in words or ()]
    # A list with a typo is still a list, but a sentence may well mention a name.
    is_list = len(matches) == text.count(",") + 1
    if words and (any if is_list else all)(matches):
        message = "looks like a selection, but is only a label"
        hint = "add the argument nodes or profiles, or rename the state to add all nodes"
        reject_arguments([InvalidField("name", label, message, hint)])


def build_missing_declaration_error(opts: Mapping[str, Any]) -> SettingsError:
    return SettingsError(
        f"the pillar of {get_pillar_id(opts)} has no key {PILLAR_KEY}",
        code="declaration-missing",
        hint="declare the nodes there; the example pillar/metalk8s_expand.sls has every key",
    )


def describe_empty_declaration(opts: Mapping[str, Any]) -> Notice:
    roots = [root for root in opts.get("pillar_roots", {}).get("base", ()) if not is_guard(root)]
    location = (
        find_pillar_file(roots, f"{PILLAR_KEY}.sls") or f"the pillar of {get_pillar_id(opts)}"
    )
    message = Hint(
        f"no node is declared: list the new nodes in {location}; to print entries for the"
        " existing ones, which is optional: ",
        build_command("declare"),
    )
    return Notice("declaration-empty", message)
