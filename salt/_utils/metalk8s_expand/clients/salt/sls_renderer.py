"""Render an orchestration without running it."""

from __future__ import annotations

import copy
import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from metalk8s_expand.clients.salt.orchestration_result import summarize_return
from metalk8s_expand.console.salt_output import hide_logs_from_terminal
from metalk8s_expand.errors import DeployError, UnreachableError

log = logging.getLogger(__name__)

RUNNER_FUNCTION = "saltutil.runner"


class SlsRenderer:
    """Renders the orchestrations of one saltenv with the pillar that ``state.orchestrate`` uses.

    Rendering happens in this process because the result may contain pillar data. With
    ``state.orchestrate_show_sls``, that data would end up in the job cache.
    """

    def __init__(self, high_state: Any, saltenv: str) -> None:
        self._high_state = high_state
        self._saltenv = saltenv
        self._runner_results: Mapping[str, object] = {}
        functions = high_state.state.functions
        # The lookup loads Salt's module, which must happen before its function is replaced.
        if RUNNER_FUNCTION in functions:
            functions[RUNNER_FUNCTION] = self._call_runner

    def render(self, sls: str, runner_results: Mapping[str, object]) -> dict[str, Any]:
        """Return the states of an orchestration by ID. Raises DeployError if rendering fails.

        If the SLS calls ``saltutil.runner`` from Jinja, no runner is executed. The call returns the
        value that ``runner_results`` has for that runner function, or fails if there is none. The
        real runners would wait for every minion, and do not know about nodes that are not deployed
        yet.
        """
        self._runner_results = runner_results
        log.debug("Salt: rendering %s in %s", sls, self._saltenv)
        matches = {self._saltenv: [sls]}
        states, errors = self._high_state.render_state(sls, self._saltenv, set(), matches)
        if errors:
            raise DeployError(
                f"{sls} does not render: {summarize_return(errors[0])}", code="sls-render-failed"
            )
        return dict(states or {})

    def _call_runner(self, name: str, *arguments: object, **keywords: object) -> object:
        if name not in self._runner_results:
            raise DeployError(
                f"it calls the unexpected runner function {name}", code="sls-render-failed"
            )
        return self._runner_results[name]


@contextmanager
def open_renderer(
    opts: Mapping[str, Any], saltenv: str, pillar: Mapping[str, Any]
) -> Iterator[SlsRenderer]:
    """Compile the master's pillar, merge ``pillar`` into it, and yield an ``SlsRenderer``.

    Raises UnreachableError if Salt cannot be set up or the pillar has errors. Unlike the
    DeployError from ``SlsRenderer.render``, this does not mean that an SLS is broken.
    """
    import salt.config
    import salt.state

    overrides = {**copy.deepcopy(dict(opts)), "file_client": "local", "pillar_cache": False}
    try:
        with hide_logs_from_terminal(opts):
            minion_opts = salt.config.mminion_config(str(opts.get("conf_file")), overrides)
            minion_opts["saltenv"] = saltenv
            with salt.state.HighState(minion_opts, dict(pillar)) as high_state:
                _ensure_pillar_is_complete(high_state.state.opts["pillar"])
                yield SlsRenderer(high_state, saltenv)
    except (DeployError, UnreachableError):
        raise
    # Salt passes on whatever a template, a module or an external pillar raises.
    except Exception as error:
        message = (
            f"Salt cannot render in {saltenv}: {type(error).__name__}: {summarize_return(error)}"
        )
        raise UnreachableError(message, code="renderer-unavailable") from error


def _ensure_pillar_is_complete(pillar: Mapping[str, Any]) -> None:
    metalk8s = pillar.get("metalk8s") or {}
    nodes = metalk8s.get("nodes") or {}
    if errors := pillar.get("_errors") or nodes.get("_errors"):
        raise UnreachableError(
            f"the master's pillar is incomplete: {summarize_return(errors[0])}",
            code="pillar-incomplete",
        )
