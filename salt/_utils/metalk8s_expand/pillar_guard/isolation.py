"""Render the operator's pillar files so that their mistakes stay out of the master's pillar.

One file that does not render puts ``_errors`` into the pillar, and Salt then refuses to run any
orchestration, including MetalK8s's upgrades and certificate renewal.

This directory, the pillar guard, precedes the operator's in ``pillar_roots``, so Salt finds the
guard's ``top.sls`` and ``metalk8s_expand.sls`` first. They render the operator's files and pass on
what is safe. The ``metalk8s_expand`` runner compiles the pillar without this directory, and so sees
and reports every mistake.

"The declaration" is the operator's node list and settings under the pillar key ``metalk8s_expand``.

The SLS files load this module by its path, and it imports nothing else of the library: a sync may
remove the library at any time, for example during an upgrade of MetalK8s.

It runs in the master's own process, so it must work on Python 3.6.
"""

import logging
import re
import threading
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Dict, Iterator, List, Mapping, Optional, Sequence, Tuple

log = logging.getLogger("metalk8s_expand.pillar_guard")

PILLAR_KEY = "metalk8s_expand"
ISOLATED_SLS = "metalk8s_expand_isolated"
MASTER_SUFFIX = "_master"
BASE = "base"
# MetalK8s and Salt read these keys. A mistake in a declaration's indentation or first line can
# produce them, which would override the cluster's own configuration.
RESERVED_KEYS = ("_errors", "certificates", "metalk8s", "networks")
# These Salt loggers quote the lines around a render error, which may contain a pasted secret.
QUOTING_LOGGERS = ("salt.pillar", "salt.utils.templates")
# Aliases may expand a document to this many values, or by this factor if that is more.
MAX_VALUES = 100_000
MAX_EXPANSION = 50
# A long string counts as one more value for each of this many characters.
CHARACTERS_PER_VALUE = 100
_ANCHOR = re.compile(r"&[\w-]")


def is_guard(root: str) -> bool:
    """Return whether a pillar root is a ``metalk8s_expand/pillar_guard`` directory.

    Only the end of the path is compared, so it matches wherever the library is installed.
    """
    return Path(root).parts[-2:] == (PILLAR_KEY, "pillar_guard")


def remove_guard(pillar_roots: Mapping[str, Sequence[str]]) -> Dict[str, List[str]]:
    """Return a copy of Salt's ``pillar_roots`` option without any ``pillar_guard`` directory."""
    return {
        saltenv: [root for root in roots if not is_guard(root)]
        for saltenv, roots in pillar_roots.items()
    }


def render_top(opts: Mapping[str, Any], functions: Any) -> Dict[str, Any]:
    """Render the operator's pillar top file, and return its well-formed entries.

    A top file that does not render counts as empty. For the master's pillar, the ``base`` entries
    are replaced with one SLS, ``metalk8s_expand_isolated``, which renders the operator's files
    through ``render_pillar``. Missing SLS files of other saltenvs are ignored.
    """
    try:
        top = _read_top(opts, functions)
    except Exception as error:
        log.warning("the pillar's top file is ignored: it raised %s", type(error).__name__)
        top = {}
    if str(opts["id"]).endswith(MASTER_SUFFIX):
        # The operator may have listed the declaration's SLS under one of MetalK8s's saltenvs, where
        # that file does not exist.
        for targets in top.values():
            for target, sls_entries in targets.items():
                targets[target] = [*sls_entries, {"ignore_missing": True}]
        top[BASE] = {opts["id"]: [ISOLATED_SLS]}
    return top


def render_pillar(
    opts: Mapping[str, Any], grains: Any, pillar: Any, functions: Any
) -> Dict[str, Any]:
    """Render the operator's pillar files and return their data, without passing errors to Salt.

    If any file fails to render, log a warning and also omit the key ``metalk8s_expand``.

    ``pillar`` is what Salt has compiled so far: with ``ext_pillar_first``, the external pillar.
    """
    try:
        # Salt exposes ``opts["pillar"]`` to the execution functions, which all pillar files share,
        # so MetalK8s's own files read it too.
        data, errors = _compile_operator_pillar({**opts, "pillar": dict(pillar)}, grains, functions)
    except Exception as error:
        data, errors = {}, [type(error).__name__]
    if errors:
        log.warning(
            "the pillar of %s lacks the files that do not render, and the key %s; to see why, run"
            " salt-run metalk8s_expand.status",
            opts["id"],
            PILLAR_KEY,
        )
        data.pop(PILLAR_KEY, None)
    # Salt leaves a malformed include in the data, and would reject it again in our SLS.
    data.pop("include", None)
    return data


def _list_operator_roots(opts: Mapping[str, Any]) -> List[str]:
    return remove_guard(opts["pillar_roots"])[BASE]


def _is_top_guarded(opts: Mapping[str, Any]) -> bool:
    """Return whether Salt will use this package's ``top.sls`` as the ``base`` pillar top file.

    Salt reads only the first ``top.sls`` in the pillar roots. If an earlier root has a top file,
    ``render_top`` is never called.
    """
    roots = opts["pillar_roots"][BASE]
    return is_guard(next(root for root in roots if (Path(root) / "top.sls").is_file()))


def _read_top(opts: Mapping[str, Any], functions: Any) -> Dict[str, Any]:
    """Render the operator's top file, and drop unknown saltenvs and malformed entries."""
    import salt.loader
    import salt.template

    candidates = [Path(root) / "top.sls" for root in _list_operator_roots(opts)]
    path = next((path for path in candidates if path.is_file()), None)
    if path is None:
        return {}
    with suppress_render_error_logs():
        top = salt.template.compile_template(
            str(path),
            BoundedRenderers(salt.loader.render(opts, functions)),
            opts["renderer"],
            opts["renderer_blacklist"],
            opts["renderer_whitelist"],
            saltenv=BASE,
            _pillar_rend=True,
        )
    valid: Dict[str, Any] = {}
    for saltenv, targets in top.items():
        if saltenv in opts["pillar_roots"] and isinstance(targets, Mapping):
            valid[saltenv] = {
                target: sls_entries
                for target, sls_entries in targets.items()
                if isinstance(sls_entries, list)
            }
    # Salt would render included top files without protection. For the master, they are left to
    # _compile_operator_pillar.
    if isinstance(top.get("include"), list) and not str(opts["id"]).endswith(MASTER_SUFFIX):
        valid["include"] = top["include"]
    return valid


def _compile_operator_pillar(
    opts: Mapping[str, Any], grains: Any, functions: Any
) -> Tuple[Dict[str, Any], List[str]]:
    """Compile only the operator's pillar roots, without external pillars.

    Return the pillar data and Salt's render errors.
    """
    import salt.pillar

    class IsolatedPillar(salt.pillar.Pillar):  # type: ignore[misc]
        def render_pstate(self, sls: str, *args: Any) -> Any:
            content, rendered, errors = super().render_pstate(sls, *args)
            if isinstance(content, dict) and (sls == PILLAR_KEY or PILLAR_KEY in content):
                _drop_reserved_keys(content)
            return content, rendered, errors

    isolated_opts = {**opts, "pillar_roots": {BASE: _list_operator_roots(opts)}, "ext_pillar": []}
    with suppress_render_error_logs():
        compiler = IsolatedPillar(
            isolated_opts, dict(grains), opts["id"], BASE, functions=functions, pillarenv=BASE
        )
        compiler.rend = BoundedRenderers(compiler.rend)
        if _is_top_guarded(opts):
            top, errors = compiler.get_top()
            matches = compiler.top_matches(top)
        else:
            # Salt reads the operator's top file directly, and renders its other entries itself.
            errors = []
            matches = {BASE: [PILLAR_KEY]}
        data, errors = compiler.render_pillar(matches, errors)
    return dict(data), errors


def _drop_reserved_keys(content: Dict[str, Any]) -> None:
    """Remove from a rendered SLS, in place, the top-level keys that belong to MetalK8s or Salt."""
    for key in RESERVED_KEYS:
        value = content.get(key)
        # A master without MetalK8s describes its cluster in metalk8s:cluster.
        is_description = key == "metalk8s" and isinstance(value, Mapping) and "cluster" in value
        if not is_description:
            content.pop(key, None)


@contextmanager
def suppress_render_error_logs() -> Iterator[None]:
    """Suppress Salt's logs of render errors in this thread.

    They quote the source of the pillar file, which may contain secrets.
    """
    thread = threading.get_ident()

    def should_log(record: logging.LogRecord) -> bool:
        return record.thread != thread or record.levelno < logging.ERROR

    loggers = [logging.getLogger(name) for name in QUOTING_LOGGERS]
    for logger in loggers:
        logger.addFilter(should_log)
    try:
        yield
    finally:
        for logger in loggers:
            logger.removeFilter(should_log)


class BoundedRenderers:
    """Wraps Salt's renderers to reject YAML with recursive or hugely expanding aliases."""

    def __init__(self, renderers: Any) -> None:
        self._renderers = renderers

    def __contains__(self, name: str) -> bool:
        return name in self._renderers

    def __getitem__(self, name: str) -> Any:
        render = self._renderers[name]
        if name != "yaml":
            return render

        def render_yaml(source: Any, *args: Any, **kwargs: Any) -> Any:
            text = source if isinstance(source, str) else source.read()
            check_aliases(text)
            return render(text, *args, **kwargs)

        return render_yaml


def check_aliases(text: str) -> None:
    """Raise ValueError if the aliases of a YAML document are recursive or expand too far.

    A few hundred bytes can stand for billions of values (a "billion laughs" document), which all
    code that copies or walks the pillar would then visit.
    """
    import yaml

    if "*" not in text or not _ANCHOR.search(text):
        return
    try:
        root = yaml.compose(text, Loader=getattr(yaml, "CSafeLoader", yaml.SafeLoader))
    except yaml.YAMLError:
        return  # The renderer reports this error itself.
    # The expanded size of each node. None marks a node that is still being measured.
    sizes: Dict[Any, Optional[int]] = {}

    def measure(node: Any) -> int:
        if node in sizes:
            cached_size = sizes[node]
            if cached_size is None:
                raise ValueError(f"line {node.start_mark.line + 1}: a YAML alias contains itself")
            return cached_size
        sizes[node] = None
        if isinstance(node, yaml.MappingNode):
            size = 1 + sum(measure(key) + measure(value) for key, value in node.value)
        elif isinstance(node, yaml.SequenceNode):
            size = 1 + sum(map(measure, node.value))
        else:
            size = 1 + len(node.value) // CHARACTERS_PER_VALUE
        limit = max(MAX_VALUES, MAX_EXPANSION * len(sizes))
        if size > limit:
            raise ValueError(
                f"line {node.start_mark.line + 1}: YAML aliases expand to more than {limit} values:"
                " use defaults and profiles instead of nested aliases"
            )
        sizes[node] = size
        return size

    if root is not None:
        measure(root)
