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
from metalk8s_expand.cluster.config.arguments import match_names, split_names
from metalk8s_expand.cluster.config.cluster_values import ClusterConfiguration, SourcedValue
from metalk8s_expand.cluster.config.settings import (
    INVALID_ARGUMENTS_MESSAGE,
    Settings,
    complete_settings,
)
from metalk8s_expand.pillar_guard.isolation import is_guard
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.messages import Hint, Problem, build_command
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


def read_cluster_configuration(
    opts: Mapping[str, Any], pillar: Mapping[str, Any] | None = None
) -> ClusterConfiguration:
    """Read the master's files, not the API. Pass its ``pillar`` if that is already compiled."""
    pillar_id = get_pillar_id(opts)
    if pillar is None:
        pillar = read_master_pillar(opts)
    configuration = cluster_values.parse_pillar(pillar, pillar_id)
    configuration = configuration.with_fallback(_read_bootstrap_file(_locate_bootstrap_file(opts)))
    description = (pillar.get("metalk8s") or {}).get("cluster")
    if isinstance(description, Mapping):
        standalone = cluster_values.parse_description(description, pillar_id)
        configuration = configuration.with_fallback(standalone)
    keys, problems = list(configuration.values), len(configuration.problems)
    log.debug("Read the cluster's configuration: keys %s, %d problems", keys, problems)
    return configuration


def _locate_bootstrap_file(opts: Mapping[str, Any]) -> str:
    """Return the BootstrapConfiguration's path from the ``ext_pillar`` option, or the default."""
    for entry in opts.get("ext_pillar") or ():
        argument = entry.get(EXT_PILLAR) if isinstance(entry, Mapping) else None
        if isinstance(argument, Mapping):
            argument = argument.get("bootstrap_config")
        if isinstance(argument, list) and argument:
            argument = argument[0]
        if isinstance(argument, str) and argument:
            return argument
    return DEFAULT_BOOTSTRAP_FILE


def _read_bootstrap_file(path: str) -> ClusterConfiguration:
    """A missing or empty file gives an empty result. Other failures become its ``problems``."""
    import yaml

    log.debug("Reading the BootstrapConfiguration from %s", sanitize(path))
    try:
        document = yaml.safe_load(Path(path).read_text(encoding="utf-8"))
    except FileNotFoundError:
        document = None
    except (yaml.YAMLError, OSError, ValueError) as error:
        reason = getattr(error, "strerror", error)
        if isinstance(error, yaml.YAMLError):
            # The parser's own message would quote the line, which may contain a password.
            mark = getattr(error, "problem_mark", None)
            reason = f"it is not YAML at line {mark.line + 1}" if mark else "it is not YAML"
        return ClusterConfiguration.from_problem(f"{path} cannot be read: {sanitize(reason)}")
    if document is None:
        return ClusterConfiguration()
    return cluster_values.parse_bootstrap_file(document, path)


def read_raw_declaration(opts: Mapping[str, Any]) -> tuple[Settings, dict[str, Any]]:
    """Return the declaration without the cluster's defaults, and each node's unparsed entry."""
    pillar = read_master_pillar(opts)
    declared = _parse_declaration(pillar, opts)
    entries = (pillar[PILLAR_KEY] or {}).get("nodes") or {}
    return declared, {str(name): entry for name, entry in entries.items()}


def read_valid_declaration(
    opts: Mapping[str, Any], master_id: str | None = None
) -> tuple[Settings, Mapping[str, Any], SettingsError | None]:
    """Return the valid nodes' settings, the whole pillar, and any error instead of raising it."""
    compiled = compile_pillar(opts, master_id)
    valid, problems = settings.parse_valid_nodes(compiled.data.get(PILLAR_KEY))
    return valid, compiled.data, compiled.error or settings.build_pillar_error(problems)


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
            problems = [InvalidField(RUN_KEY, given, "is not a mapping", hint)]
            settings.raise_problems(INVALID_ARGUMENTS_MESSAGE, problems, code="invalid-argument")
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
        problems = [InvalidField("name", label, message, hint)]
        settings.raise_problems(INVALID_ARGUMENTS_MESSAGE, problems, code="invalid-argument")


def build_missing_declaration_error(opts: Mapping[str, Any]) -> SettingsError:
    return SettingsError(
        f"the pillar of {get_pillar_id(opts)} has no key {PILLAR_KEY}",
        code="declaration-missing",
        hint="declare the nodes there; the example pillar/metalk8s_expand.sls has every key",
    )


def describe_empty_declaration(opts: Mapping[str, Any]) -> Problem:
    roots = [root for root in opts.get("pillar_roots", {}).get("base", ()) if not is_guard(root)]
    location = (
        find_pillar_file(roots, f"{PILLAR_KEY}.sls") or f"the pillar of {get_pillar_id(opts)}"
    )
    message = Hint(
        f"no node is declared: list the new nodes in {location}; to print entries for the"
        " existing ones, which is optional: ",
        build_command("declare"),
    )
    return Problem("declaration-empty", message)


def read_complete_declaration(
    opts: Mapping[str, Any], read_version: Callable[[], SourcedValue | None]
) -> Settings:
    """Raises SettingsError if the declaration is missing, invalid or contradicts the cluster."""
    pillar = read_master_pillar(opts)
    declared = _parse_declaration(pillar, opts)
    cluster = read_cluster_configuration(opts, pillar)
    return complete_settings(declared, cluster, read_version)


def _parse_declaration(pillar: Mapping[str, Any], opts: Mapping[str, Any]) -> Settings:
    if PILLAR_KEY not in pillar:
        raise build_missing_declaration_error(opts)
    declared = settings.parse(pillar[PILLAR_KEY])
    log.debug("The declaration lists %d nodes", len(declared.nodes))
    return declared
