"""Keep mistakes in the declaration out of the master's pillar, and change nothing else.

One file that does not render puts ``_errors`` into the pillar, and Salt then refuses to run any
orchestration, including MetalK8s's upgrades and certificate renewal.

This directory precedes the operator's in ``pillar_roots``, so Salt renders the guard's ``top.sls``,
or its ``metalk8s_expand.sls`` if an earlier root has a top file. Either one removes this directory
from the compilation in progress, and wraps the rendering of the declaration. Salt itself still
matches, includes and merges every file, which a separate compilation could only approximate.

The ``metalk8s_expand`` runner compiles the pillar without the guard, and reports every mistake.

The SLS files load this module by its path, and it imports nothing else of the library: a sync may
remove the library at any time, for example during an upgrade of MetalK8s.

It runs in the master's own process, so it must work on Python 3.6.
"""

import inspect
import logging
import re
import threading
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Callable, Dict, Iterator, List, Mapping, Optional, Sequence, Tuple

log = logging.getLogger("metalk8s_expand.pillar_guard")

PILLAR_KEY = "metalk8s_expand"
# The guard's metalk8s_expand.sls includes these two. The first attaches the guard. The second has
# no file, and stands for the operator's metalk8s_expand.sls.
ISOLATED_SLS = "metalk8s_expand_isolated"
ORIGINAL_SLS = "metalk8s_expand_original"
MASTER_SUFFIX = "_master"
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
# Salt copies a pillar recursively, and its YAML parser crashes the process when the stack is full.
MAX_DEPTH = 100
# The key at the start of a line, in YAML or JSON, even if its colon is missing.
_DECLARATION_KEY = re.compile(r"""^(\{\s*)?["']?metalk8s_expand["':\s]""", re.MULTILINE)
_TOO_LARGE = "YAML aliases expand to more than {} values: use defaults and profiles instead"
_TOO_DEEP = f"is nested more than {MAX_DEPTH} levels deep: check its brackets and indentation"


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


def render_top() -> Any:
    """Attach the guard, and render the top file that Salt would have read without it."""
    import salt.template

    compiler, saltenv = attach_guard()
    opts = compiler.opts
    path = compiler.client.cache_file(opts["state_top"], saltenv)
    if not path:
        return {}
    return salt.template.compile_template(
        path,
        compiler.rend,
        opts["renderer"],
        opts["renderer_blacklist"],
        opts["renderer_whitelist"],
        saltenv=saltenv,
        _pillar_rend=True,
    )


def attach_guard() -> Tuple[Any, str]:
    """Guard the compilation in progress, and return its ``Pillar`` object and current saltenv.

    Only that object changes. It has its own copy of the options, and serves a single minion.
    """
    compiler, saltenv = _find_compiler()
    roots = remove_guard(compiler.opts["pillar_roots"])
    renderer_loader = compiler.rend._dict
    for opts in (compiler.opts, compiler.client.opts, renderer_loader.opts):
        opts["pillar_roots"] = roots
    # A renderer that is already loaded would still search the guard for imports.
    renderer_loader.clear()
    compiler.avail[saltenv] = compiler.client.list_states(saltenv)
    compiler.__class__ = _build_guarded_class(type(compiler))
    return compiler, saltenv


def _find_compiler() -> Tuple[Any, str]:
    """Find the ``Pillar`` object on the call stack, since Salt does not pass it to a template."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__") == "salt.pillar":
            return frame.f_locals["self"], frame.f_locals["saltenv"]
        frame = frame.f_back
    raise RuntimeError("the pillar guard only works as a directory in pillar_roots")


def _build_guarded_class(pillar_class: Any) -> Any:
    class GuardedPillar(pillar_class):  # type: ignore[misc]
        is_declaration_broken = False

        def render_pillar(self, *args: Any, **kwargs: Any) -> Any:
            self.is_declaration_broken = False
            data, errors = super().render_pillar(*args, **kwargs)
            if self.is_declaration_broken:
                # The files that did render are an incomplete list of nodes.
                data.pop(PILLAR_KEY, None)
            return data, errors

        def render_pstate(self, sls: str, saltenv: str, mods: Any, defaults: Any = None) -> Any:
            if sls == ISOLATED_SLS:
                # A glob matched it before the guard was attached.
                return None, mods, []
            if sls == ORIGINAL_SLS:
                data, mods, errors = self.render_pstate(PILLAR_KEY, saltenv, mods, defaults)
                # Salt crashes if an included file is not a mapping.
                return (data if isinstance(data, dict) else None), mods, errors
            render = partial(super().render_pstate, sls, saltenv, mods, defaults)
            is_in_declaration = isinstance(self.rend, _DeclarationRenderers)
            if not is_in_declaration and _is_master(self) and _is_declaration(self, sls, saltenv):
                return _render_declaration(self, render, sls, mods), mods, []
            return render()

    return GuardedPillar


def _render_declaration(compiler: Any, render: Callable[[], Any], sls: str, mods: Any) -> Any:
    """Return the data of a file and its includes, and log a warning if any is broken."""
    renderers = compiler.rend
    compiler.rend = _DeclarationRenderers(renderers)
    try:
        with suppress_render_error_logs():
            data, _, errors = render()
    except Exception as error:
        data, errors = None, [error]
    finally:
        compiler.rend = renderers
    if not errors:
        return data
    log.warning(
        "the pillar of %s lacks the key %s, because the SLS %s does not render; to see"
        " why, run salt-run metalk8s_expand.status",
        compiler.minion_id,
        PILLAR_KEY,
        sls,
    )
    compiler.is_declaration_broken = True
    # Salt 3006 and later reuse this data when another file includes the SLS.
    if isinstance(mods, dict):
        mods[sls] = _omit_declaration(mods.get(sls))
    return _omit_declaration(data)


def _is_master(compiler: Any) -> bool:
    """Return whether this is the master's own pillar. A minion's ID can have its suffix too."""
    # Salt replaces the ID in all other copies of the options with that of the minion.
    master_id = str(compiler.ext_pillars._dict.opts.get("id"))
    if not master_id.endswith(MASTER_SUFFIX):
        master_id += MASTER_SUFFIX
    return bool(compiler.minion_id == master_id)


def _is_declaration(compiler: Any, sls: str, saltenv: str) -> bool:
    """Recognize a file of the declaration by its name or its text, since it may not render."""
    if sls.partition(".")[0] == PILLAR_KEY:
        return True
    path = compiler.client.get_state(sls, saltenv).get("dest")
    if not path:
        return False
    try:
        text = Path(path).read_text(encoding="utf-8-sig", errors="replace")
    except OSError:
        return False  # Salt reports this error itself.
    return _DECLARATION_KEY.search(text) is not None


def _omit_declaration(data: Any) -> Optional[Dict[str, Any]]:
    """Return the other keys of a broken file, without the malformed include that Salt leaves."""
    if not isinstance(data, dict):
        return None
    return {key: value for key, value in data.items() if key not in (PILLAR_KEY, "include")}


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
    """Wraps Salt's renderers to reject data that is too deep, or that aliases expand too far."""

    def __init__(self, renderers: Any) -> None:
        self._renderers = renderers

    def __contains__(self, name: str) -> bool:
        return name in self._renderers

    def __getitem__(self, name: str) -> Any:
        render = self._renderers[name]

        def render_bounded(source: Any, *args: Any, **kwargs: Any) -> Any:
            if name in ("yaml", "yamlex"):
                source = source if isinstance(source, str) else source.read()
                _check_yaml(source)
            data = render(source, *args, **kwargs)
            _check_data_depth(data)
            return data

        return render_bounded


class _DeclarationRenderers(BoundedRenderers):
    """Also drops reserved keys, before Salt merges in those of the included files."""

    def __getitem__(self, name: str) -> Any:
        render = super().__getitem__(name)

        def render_declaration(source: Any, saltenv: str, sls: str, **kwargs: Any) -> Any:
            content = render(source, saltenv, sls, **kwargs)
            if isinstance(content, dict) and (sls == PILLAR_KEY or PILLAR_KEY in content):
                _drop_reserved_keys(content)
            return content

        return render_declaration


def _check_yaml(text: str) -> None:
    """Raise ValueError if YAML is nested too deeply, or its aliases recurse or expand too far.

    A few hundred bytes can stand for billions of values (a "billion laughs" document), which all
    code that copies or walks the pillar would then visit. Unlike loading, parsing neither recurses
    nor expands anything.
    """
    import yaml

    # The number of values so far: as they are written, and with each alias expanded.
    written = expanded = 0
    has_alias = False
    # The start of each open collection, and the value of ``expanded`` there.
    parents: List[Tuple[Any, int]] = []
    sizes_by_anchor: Dict[Optional[str], int] = {}
    # The renderer reports a syntax error or an undefined alias itself.
    with suppress(yaml.YAMLError):
        for event in yaml.parse(text, Loader=getattr(yaml, "CSafeLoader", yaml.SafeLoader)):
            if isinstance(event, yaml.ScalarEvent):
                sizes_by_anchor[event.anchor] = 1 + len(event.value) // CHARACTERS_PER_VALUE
                written, expanded = written + 1, expanded + sizes_by_anchor[event.anchor]
            elif isinstance(event, yaml.CollectionStartEvent):
                parents.append((event, expanded))
                written, expanded = written + 1, expanded + 1
                if len(parents) > MAX_DEPTH:
                    raise _build_error(event, _TOO_DEEP)
            elif isinstance(event, yaml.AliasEvent):
                for start, _ in parents:
                    if start.anchor == event.anchor:
                        raise _build_error(start, "a YAML alias contains itself")
                has_alias = True
                expanded += sizes_by_anchor.get(event.anchor, 0)
            elif isinstance(event, yaml.CollectionEndEvent):
                start, before = parents.pop()
                sizes_by_anchor[start.anchor] = expanded - before
                limit = max(MAX_VALUES, MAX_EXPANSION * written)
                if has_alias and expanded - before > limit:
                    raise _build_error(start, _TOO_LARGE.format(limit))


def _build_error(event: Any, message: str) -> ValueError:
    return ValueError(f"line {event.start_mark.line + 1}: {message}")


def _check_data_depth(data: Any) -> None:
    """Raise ValueError for nesting that comes from aliases, or from a renderer other than YAML."""
    level = [data]
    for _ in range(MAX_DEPTH + 1):
        # Aliases repeat the same object many times.
        containers = {id(each): each for each in level if isinstance(each, (dict, list, tuple))}
        if not containers:
            return
        level = []
        for container in containers.values():
            level.extend(container.values() if isinstance(container, dict) else container)
    raise ValueError(_TOO_DEEP)
