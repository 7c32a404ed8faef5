"""Compile the master's pillar, and record what each of its files contributes."""

from typing import Any, Dict, Mapping, Tuple

from metalk8s_expand.pillar_guard import isolation
from metalk8s_expand.platform.salt_calls.dispatch import runs_in_salt
from metalk8s_expand.platform.salt_calls.lazy_grains import MasterGrains, register_yaml_representer
from metalk8s_expand.platform.salt_calls.master import build_minion_opts
from metalk8s_expand.platform.salt_calls.terminal_logs import hide_logs_from_terminal

# Salt's message for a top file that does not map saltenvs to targets to lists.
TOP_SHAPE_ERROR = "Error encountered while rendering pillar top file."

# A file's dotted SLS name, its own data, and that data merged with the files that it includes.
RenderedFile = Tuple[str, Any, Any]


@runs_in_salt
def render_pillar(
    opts: Dict[str, Any], master_id: str
) -> Tuple[Dict[str, Any], Dict[str, RenderedFile]]:
    """Return the merged pillar, and each rendered file by its path.

    Mistakes in the files are listed in the pillar's ``_errors``, and are not logged.
    """
    with hide_logs_from_terminal(opts), isolation.suppress_render_error_logs():
        return _render(opts, master_id)


def _render(opts: Dict[str, Any], master_id: str) -> Tuple[Dict[str, Any], Dict[str, RenderedFile]]:
    import salt.pillar

    def collect_grains() -> Any:
        # The same grains as ``state.orchestrate`` uses.
        return build_minion_opts(dict(opts))["grains"]

    register_yaml_representer()
    grains = MasterGrains(master_id, collect_grains)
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

    data = dict(RecordingPillar(opts, grains, master_id, None).compile_pillar())
    return data, files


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
