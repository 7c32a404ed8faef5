"""Render an orchestration without running it, with the pillar that ``state.orchestrate`` uses.

This starts no job, because ``state.orchestrate_show_sls`` would put pillar data in the job cache.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any

from metalk8s_expand.platform.errors import DeployError, StoppedError, UnreachableError
from metalk8s_expand.platform.salt.in_process.rendering import StateRenderer
from metalk8s_expand.platform.salt.orchestration_result import summarize_return
from metalk8s_expand.platform.salt.saltenv import clear_inherited_pillarenv


class SlsRenderer:
    def __init__(self, renderer: StateRenderer) -> None:
        self._renderer = renderer
        self.update_pillar = renderer.update_pillar

    def render(self, sls: str, runner_results: Mapping[str, object]) -> dict[str, Any]:
        """Return the states of an orchestration by ID. Raises DeployError if rendering fails.

        A template that calls ``saltutil.runner`` gets the value in ``runner_results``, or fails.
        The real runners would wait for every minion, and do not know the nodes to be deployed.
        """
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
            yield SlsRenderer(renderer)
    except (DeployError, StoppedError, UnreachableError):
        raise
    # Salt passes on whatever a template, a module or an external pillar raises.
    except Exception as error:
        message = (
            f"Salt cannot render in {saltenv}: {type(error).__name__}: {summarize_return(error)}"
        )
        raise UnreachableError(message, code="renderer-unavailable") from error
