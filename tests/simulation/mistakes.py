"""Plant a mistake in the library, to find out whether the searches notice it."""

from __future__ import annotations
import __future__

import inspect
import textwrap
from contextlib import contextmanager
from pkgutil import resolve_name


@contextmanager
def plant(path, old, new="pass", occurrence=0):
    """Replace a piece of a function's source. ``path`` is like "runs.context:RunContext.method".

    This swaps the function's code, so it also reaches the tables and modules that refer to it.
    """
    target = resolve_name(f"metalk8s_expand.{path}")
    function = inspect.unwrap(getattr(target, "fget", target))
    pieces = textwrap.dedent(inspect.getsource(function)).split(old)
    assert len(pieces) > occurrence + 1, f"{path} no longer contains {old}"
    source = old.join(pieces[: occurrence + 1]) + new + old.join(pieces[occurrence + 1 :])
    module = compile(source, path, "exec", __future__.annotations.compiler_flag)
    [code] = [
        each for each in module.co_consts if getattr(each, "co_name", "") == function.__name__
    ]
    original, function.__code__ = function.__code__, code
    try:
        yield
    finally:
        function.__code__ = original
