"""Compile the Salt master's own pillar, and explain any mistakes in its files."""

from __future__ import annotations

import copy
import logging
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from metalk8s_expand.pillar_guard import isolation
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.problems import Problem, to_problem
from metalk8s_expand.platform.salt.master import get_pillar_id
from metalk8s_expand.platform.salt.pillar import diagnosis, merge
from metalk8s_expand.platform.salt.pillar.merge import PillarFile
from metalk8s_expand.platform.salt_calls.pillar import render_pillar

log = logging.getLogger(__name__)

# The top-level pillar key under which the operator lists nodes and settings.
PILLAR_KEY = merge.PILLAR_KEY


@dataclass(frozen=True)
class CompiledPillar:
    """The master's pillar, together with any problems in its files."""

    # The merged data of the files that rendered.
    data: dict[str, Any]
    # The minion ID for which the pillar was compiled, such as ``bootstrap_master``.
    name: str
    problems: tuple[InvalidField | Problem, ...] = ()
    # The data of each file merged with its includes, in rendering order.
    files: Mapping[Path, Any] = field(default_factory=dict)

    @property
    def error(self) -> SettingsError | None:
        """An error that lists the problems, or None if there are none."""
        if not self.problems:
            return None
        return SettingsError(
            f"the pillar of {self.name} cannot be compiled",
            code="pillar-invalid",
            problems=self.problems,
            hint="fix the pillar file that the message names",
        )


def read_declared_pillar(opts: Mapping[str, Any]) -> Any:
    """Return the value of ``metalk8s_expand`` in the master's pillar, or None."""
    return read_master_pillar(opts).get(PILLAR_KEY)


def read_master_pillar(opts: Mapping[str, Any], master_id: str | None = None) -> dict[str, Any]:
    """Compile the master's pillar without external pillars, and return its data.

    Raises SettingsError if a pillar file has a mistake. See ``compile_pillar`` for ``master_id``.
    """
    compiled = compile_pillar(opts, master_id)
    if compiled.error:
        raise compiled.error
    return compiled.data


def compile_pillar(opts: Mapping[str, Any], master_id: str | None = None) -> CompiledPillar:
    """Compile the master's pillar as ``state.orchestrate`` sees it, but without external pillars.

    Mistakes in pillar files are returned in the result instead of being raised.

    External pillars are skipped because this extension's external pillar module calls this
    function, which would recurse. That module passes the master's ID as ``master_id``, since its
    ``opts`` are those of a minion.
    """
    name = master_id or get_pillar_id(opts)
    pillar_opts = _build_pillar_opts(opts, name)
    if master_id:
        # Ignore the saltenv that the minion has chosen.
        pillar_opts["saltenv"] = None
    data, rendered = render_pillar(pillar_opts, name)
    files = {Path(path): PillarFile(*file) for path, file in rendered.items()}

    problems: list[InvalidField | Problem] = []
    for error in data.pop("_errors", ()):
        problems += map(to_problem, diagnosis.explain_error(str(error), files, pillar_opts))
    if not problems and PILLAR_KEY not in data:
        problems += map(to_problem, diagnosis.explain_missing_key(files, opts))
    problems += merge.find_merge_problems(files, data)
    unique_problems = tuple(dict.fromkeys(problems))
    log.debug("compiled the master's pillar: %d files, %d problems", len(files), len(problems))
    merged_by_path = {path: file.merged for path, file in files.items()}
    return CompiledPillar(data, name, unique_problems, merged_by_path)


def _build_pillar_opts(opts: Mapping[str, Any], master_id: str) -> dict[str, Any]:
    pillar_opts = copy.deepcopy({key: value for key, value in opts.items() if key != "grains"})
    pillar_opts.update(
        {
            "ext_pillar": [],
            "id": master_id,
            # The errors of a pillar that is already in the options would carry over.
            "pillar": {},
            "pillarenv": None,
            # Omit the pillar guard, which hides the broken files that we have to report.
            "pillar_roots": isolation.remove_guard(opts["pillar_roots"]),
            "pillar_safe_render_error": False,
        }
    )
    return pillar_opts
