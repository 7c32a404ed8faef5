"""Call a function in Salt's process, whether or not the library runs there too.

If it runs in a child process, that process calls ``use_transport`` at startup. From then on,
arguments and results are copied as plain data. An instance stays in Salt's process, and its creator
gets a proxy, which has the methods but no other attributes.
"""

import functools
import importlib
from typing import Any, Callable, Dict, Optional, Tuple, TypeVar, cast

Function = TypeVar("Function", bound=Callable[..., Any])
# Takes a dotted name, the arguments, and whether the result is an instance. Returns the result.
Transport = Callable[[str, Tuple[Any, ...], Dict[str, Any], bool], Any]

_transport: Optional[Transport] = None


def use_transport(transport: Transport) -> None:
    global _transport  # noqa: PLW0603
    _transport = transport


def is_outside_salt() -> bool:
    """Return whether this is the child process, in which Salt cannot be imported."""
    return _transport is not None


def read_salt_release() -> int:
    """Return Salt's major version, such as 3006. The child has a stand-in for that module."""
    import salt.version

    return int(salt.version.__version_info__[0])


def bind(name: str, returns_instance: bool = False) -> Callable[..., Any]:
    """Return a stand-in for one of Salt's functions or classes, which imports it when called."""

    def call(*args: Any, **kwargs: Any) -> Any:
        if _transport is None:
            return resolve(name)(*args, **kwargs)
        return _transport(name, args, kwargs, returns_instance)

    return call


def runs_in_salt(target: Function) -> Function:
    """Decorate a function or class of this package, so that the child process can call it."""
    send = bind(f"{target.__module__}.{target.__name__}", isinstance(target, type))

    @functools.wraps(target, updated=())
    def call(*args: Any, **kwargs: Any) -> Any:
        return (send if is_outside_salt() else target)(*args, **kwargs)

    return cast(Function, call)


def resolve(name: str) -> Any:
    module, _, attribute = name.rpartition(".")
    return getattr(importlib.import_module(module), attribute)
