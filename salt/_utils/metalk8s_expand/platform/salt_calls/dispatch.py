"""Mark the functions and classes that have to run in Salt's process.

Normally the library runs in that process too, and the decorators only pass a call on. When it runs
in a child process, that process calls ``use_transport`` at startup. From then on, a decorated
function sends its arguments to Salt's process, and a decorated class creates its instance there.
"""

import functools
from typing import Any, Callable, Dict, Optional, Tuple, TypeVar, cast

Function = TypeVar("Function", bound=Callable[..., Any])
# Takes the name of a function or class in TARGETS and its arguments, and returns the result.
CallTransport = Callable[[str, Tuple[Any, ...], Dict[str, Any]], Any]

# The undecorated functions and classes, by dotted name.
TARGETS: Dict[str, Callable[..., Any]] = {}

_transport: Optional[CallTransport] = None


def use_transport(transport: CallTransport) -> None:
    """Send all further calls of decorated functions and classes through ``transport``."""
    global _transport  # noqa: PLW0603
    _transport = transport


def is_outside_salt() -> bool:
    """Return whether this is the child process, in which Salt cannot be imported."""
    return _transport is not None


def runs_in_salt(target: Function) -> Function:
    """Decorate a function or class that uses Salt.

    Callers may only call the methods of an instance. In the child process they get a proxy, which
    has no attributes.
    """
    name = f"{target.__module__}.{target.__name__}"
    TARGETS[name] = target

    @functools.wraps(target, updated=())
    def call(*args: Any, **kwargs: Any) -> Any:
        if _transport is None:
            return target(*args, **kwargs)
        return _transport(name, args, kwargs)

    return cast(Function, call)
