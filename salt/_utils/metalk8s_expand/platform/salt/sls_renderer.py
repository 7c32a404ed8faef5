"""Render an orchestration without running it."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any

from metalk8s_expand.platform.errors import DeployError, StoppedError, UnreachableError
from metalk8s_expand.platform.salt.orchestration_result import summarize_return
from metalk8s_expand.platform.salt.saltenv import clear_inherited_pillarenv
from metalk8s_expand.platform.salt_calls.rendering import StateRenderer

log = logging.getLogger(__name__)


class SlsRenderer:
    """Renders the orchestrations of one saltenv with the pillar that ``state.orchestrate`` uses.

    Rendering happens in this process because the result may contain pillar data. With
    ``state.orchestrate_show_sls``, that data would end up in the job cache.
    """

    def __init__(self, renderer: StateRenderer, saltenv: str) -> None:
        self._renderer = renderer
        self._saltenv = saltenv

    def update_pillar(self, pillar: Mapping[str, Any]) -> None:
        """Merge ``pillar`` into the compiled one, which is much faster than a new renderer."""
        self._renderer.update_pillar(dict(pillar))

    def render(self, sls: str, runner_results: Mapping[str, object]) -> dict[str, Any]:
        """Return the states of an orchestration by ID. Raises DeployError if rendering fails.

        If the SLS calls ``saltutil.runner`` from Jinja, no runner is executed. The call returns the
        value that ``runner_results`` has for that runner function, or fails if there is none. The
        real runners would wait for every minion, and do not know about nodes that are not deployed
        yet.
        """
        log.debug("Salt: rendering %s in %s", sls, self._saltenv)
        states, errors = self._renderer.render(sls, runner_results)
        if errors:
            raise DeployError(
                f"{sls} does not render: {summarize_return(errors[0])}", code="sls-render-failed"
            )
        return states


@contextmanager
def open_renderer(
    opts: Mapping[str, Any], saltenv: str, pillar: Mapping[str, Any]
) -> Iterator[SlsRenderer]:
    """Compile the master's pillar, merge ``pillar`` into it, and yield an ``SlsRenderer``.

    Raises UnreachableError if Salt cannot be set up or the pillar has errors. Unlike the
    DeployError from ``SlsRenderer.render``, this does not mean that an SLS is broken.
    """
    options = clear_inherited_pillarenv(opts)
    try:
        with closing(StateRenderer(options, saltenv, dict(pillar))) as renderer:
            if errors := renderer.list_pillar_errors():
                raise UnreachableError(
                    f"the master's pillar is incomplete: {summarize_return(errors[0])}",
                    code="pillar-incomplete",
                )
            yield SlsRenderer(renderer, saltenv)
    except (DeployError, StoppedError, UnreachableError):
        raise
    # Salt passes on whatever a template, a module or an external pillar raises.
    except Exception as error:
        message = (
            f"Salt cannot render in {saltenv}: {type(error).__name__}: {summarize_return(error)}"
        )
        raise UnreachableError(message, code="renderer-unavailable") from error
