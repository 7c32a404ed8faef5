"""Compile the master's pillar file by file, and render orchestrations without running them."""

import copy
from contextlib import ExitStack
from typing import Any, Callable, Dict, Iterator, List, Mapping, Optional, Tuple

from metalk8s_expand.pillar_guard import isolation
from metalk8s_expand.platform.salt.in_process.dispatch import runs_in_salt
from metalk8s_expand.platform.salt.in_process.terminal import hide_logs_from_terminal

# Salt's message for a top file that does not map saltenvs to targets to lists.
TOP_SHAPE_ERROR = "Error encountered while rendering pillar top file."

# A file's dotted SLS name, its own data, and that data merged with the files that it includes.
RenderedFile = Tuple[str, Any, Any]

RUNNER_FUNCTION = "saltutil.runner"


@runs_in_salt
def render_pillar(
    opts: Dict[str, Any], master_id: str
) -> Tuple[Dict[str, Any], Dict[str, RenderedFile]]:
    """Return the merged pillar, and each rendered file by its path.

    Mistakes in the files are listed in the pillar's ``_errors``, and are not logged.
    """
    import salt.pillar
    import salt.utils.yamldumper

    # Salt's ``yaml`` filter writes NULL for a class that it does not know.
    salt.utils.yamldumper.SafeOrderedDumper.add_representer(
        MasterGrains, lambda dumper, grains: dumper.represent_dict(grains)
    )
    # The same grains as ``state.orchestrate`` uses.
    grains = MasterGrains(master_id, lambda: _build_minion_opts(dict(opts))["grains"])
    files: Dict[str, RenderedFile] = {}

    class RecordingPillar(salt.pillar.Pillar):  # type: ignore[misc]
        """Records each rendered file, and reports malformed files instead of crashing."""

        rend: Any

        def render_pstate(self, sls: str, saltenv: str, mods: Any, *args: Any) -> Any:
            grains.is_rendering = True
            # In Salt 3002, ``mods`` is a set of names and does not keep each file's data.
            salt_keeps_data = isinstance(mods, Mapping)
            wrapper: Any = isolation.BoundedRenderers if salt_keeps_data else _RecordingRenderers
            if not isinstance(self.rend, wrapper):
                self.rend = wrapper(self.rend)
            try:
                merged, mods, errors = super().render_pstate(sls, saltenv, mods, *args)
            except (AttributeError, StopIteration):
                # Salt raises these if an entry of ``include`` is not an SLS name.
                merged = None
                errors = [f"Include Declaration in SLS '{sls}' is not formed as a list of names"]
            path = self.client.get_state(sls, saltenv).get("dest")
            if path:
                contents = mods if salt_keeps_data else self.rend.contents
                files[path] = (sls, contents.get(sls), merged)
            return merged, mods, errors

        def get_top(self) -> Any:
            try:
                return super().get_top()
            except (AttributeError, TypeError):
                # Salt raises these if a top file is valid YAML with the wrong structure.
                return {}, [TOP_SHAPE_ERROR]

    with hide_logs_from_terminal(opts), isolation.suppress_render_error_logs():
        return dict(RecordingPillar(opts, grains, master_id, None).compile_pillar()), files


class _RecordingRenderers(isolation.BoundedRenderers):
    """Wraps the renderers of Salt 3002, and stores the data of each SLS in ``contents``."""

    def __init__(self, renderers: Any) -> None:
        super().__init__(renderers)
        self.contents: Dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        render = super().__getitem__(name)

        def record(source: Any, saltenv: str, sls: str, **kwargs: Any) -> Any:
            result = render(source, saltenv, sls, **kwargs)
            # A template engine returns a stream, which is the input of the next renderer.
            if not hasattr(result, "read"):
                self.contents[sls] = result
            return result

        return record


class MasterGrains(Dict[str, Any]):
    """The master's grains. All but ``id`` are collected only if a pillar file uses one.

    That takes 0.2 s of CPU time and about 1 s in total on a loaded two-core host, and blocks on
    name resolution. Every command compiles the master's pillar, and so does our external pillar
    whenever a minion requests a pillar.
    """

    def __init__(self, master_id: str, collect: Callable[[], Mapping[str, Any]]) -> None:
        super().__init__(id=master_id)
        self._collect: Optional[Callable[[], Mapping[str, Any]]] = collect
        # The caller sets this when Salt starts to render pillar files. Until then, each of Salt's
        # loaders counts or copies the grains, which must not trigger the collection.
        self.is_rendering = False

    def _load(self, key: object = None) -> None:
        if self._collect is not None and not super().__contains__(key):
            collect = self._collect
            self._collect = None
            self.update({**collect(), "id": self["id"]})

    def __getitem__(self, key: str) -> Any:
        self._load(key)
        return super().__getitem__(key)

    def __contains__(self, key: object) -> bool:
        self._load(key)
        return super().__contains__(key)

    def get(self, key: str, default: Any = None) -> Any:
        self._load(key)
        return super().get(key, default)

    def __iter__(self) -> Iterator[str]:
        self._load()
        return super().__iter__()

    def items(self) -> Any:
        self._load()
        return super().items()

    def values(self) -> Any:
        self._load()
        return super().values()

    def keys(self) -> Any:
        if self.is_rendering:
            self._load()
        return super().keys()

    def __len__(self) -> int:
        return len(self.keys())

    def __bool__(self) -> bool:
        return True

    def __repr__(self) -> str:
        return repr({key: self[key] for key in self.keys()})

    def __deepcopy__(self, memo: object) -> "MasterGrains":
        return self


def _build_minion_opts(opts: Dict[str, Any]) -> Any:
    """Return the master's options on top of a minion's, with grains, as ``MasterMinion`` does."""
    import salt.config
    import salt.loader

    path = str(opts.get("conf_file"))
    if hasattr(salt.config, "mminion_config"):
        return salt.config.mminion_config(path, opts)
    # In Salt 3002, these steps are part of the constructor, which also loads every module.
    minion_opts = salt.config.minion_config(path, ignore_config_errors=True, role="master")
    minion_opts.update(opts)
    minion_opts.update(grains=salt.loader.grains(opts), pillar={})
    return minion_opts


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
            minion_opts = _build_minion_opts(overrides)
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
        """Merge more data, which is much faster than a new renderer. Lists are replaced."""
        import salt.utils.dictupdate

        state = self._high_state.state
        state.opts["pillar"] = salt.utils.dictupdate.update(state.opts["pillar"], pillar)
        # Each loader has its own copy of the pillar.
        state.load_modules()
        self._replace_runner_function()

    def render(
        self, sls: str, runner_results: Mapping[str, object]
    ) -> Tuple[Dict[str, Any], List[Any]]:
        """Return the states of an SLS by ID, and the errors of rendering it."""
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
