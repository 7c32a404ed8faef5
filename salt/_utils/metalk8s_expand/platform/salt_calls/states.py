"""Render orchestrations without running them."""

import copy
from contextlib import ExitStack
from typing import Any, Dict, List, Mapping, Tuple

from metalk8s_expand.platform.salt_calls.dispatch import runs_in_salt
from metalk8s_expand.platform.salt_calls.master import build_minion_opts
from metalk8s_expand.platform.salt_calls.terminal_logs import hide_logs_from_terminal

RUNNER_FUNCTION = "saltutil.runner"


@runs_in_salt
class StateRenderer:
    """Renders the SLS of one saltenv with the master's pillar, into which ``pillar`` is merged.

    The caller must ``close`` it. Until then, nothing is logged to the terminal.
    """

    def __init__(self, opts: Dict[str, Any], saltenv: str, pillar: Dict[str, Any]) -> None:
        import salt.state

        self._saltenv = saltenv
        self._runner_results: Mapping[str, object] = {}
        overrides = {**copy.deepcopy(opts), "file_client": "local", "pillar_cache": False}
        with ExitStack() as resources:
            resources.enter_context(hide_logs_from_terminal(opts))
            minion_opts = build_minion_opts(overrides)
            minion_opts["saltenv"] = saltenv
            self._high_state = salt.state.HighState(minion_opts, pillar)
            # In Salt 3002 it is not a context manager, and has nothing to close.
            if hasattr(self._high_state, "__enter__"):
                resources.enter_context(self._high_state)
            self._replace_runner_function()
            self._resources = resources.pop_all()

    def list_pillar_errors(self) -> List[Any]:
        """Return the errors of the pillar itself, or else those of MetalK8s's list of nodes."""
        pillar = self._high_state.state.opts["pillar"]
        nodes = (pillar.get("metalk8s") or {}).get("nodes") or {}
        return list(pillar.get("_errors") or nodes.get("_errors") or ())

    def update_pillar(self, pillar: Dict[str, Any]) -> None:
        """Merge more data into the compiled pillar. Lists are replaced."""
        import salt.utils.dictupdate

        state = self._high_state.state
        state.opts["pillar"] = salt.utils.dictupdate.update(state.opts["pillar"], pillar)
        # Each loader has its own copy of the pillar.
        state.load_modules()
        self._replace_runner_function()

    def render(
        self, sls: str, runner_results: Mapping[str, object]
    ) -> Tuple[Dict[str, Any], List[Any]]:
        """Return the states of an SLS by ID, and the errors of rendering it.

        If a template calls ``saltutil.runner``, it gets the value in ``runner_results`` instead.
        """
        self._runner_results = runner_results
        matches = {self._saltenv: [sls]}
        states, errors = self._high_state.render_state(sls, self._saltenv, set(), matches)
        if errors or not states:
            return {}, list(errors or ())
        # The SLS's own extend and exclude declarations change what its states do.
        states, errors = self._high_state.state.reconcile_extend(states)
        return dict(self._high_state.state.apply_exclude(states)), list(errors)

    def close(self) -> None:
        self._resources.close()

    def _replace_runner_function(self) -> None:
        functions = self._high_state.state.functions
        # The lookup loads Salt's module, which must happen before its function is replaced.
        if RUNNER_FUNCTION not in functions:
            return
        functions[RUNNER_FUNCTION] = self._call_runner
        # Salt 3002 has a second table for templates that write ``salt.saltutil.runner``.
        if isinstance(functions.loaded_modules, dict):
            module = functions.loaded_modules["saltutil"]
            module["runner"] = self._call_runner
            module.runner = self._call_runner

    def _call_runner(self, name: str, *arguments: object, **keywords: object) -> object:
        if name not in self._runner_results:
            raise RuntimeError(f"it calls the unexpected runner function {name}")
        return self._runner_results[name]
