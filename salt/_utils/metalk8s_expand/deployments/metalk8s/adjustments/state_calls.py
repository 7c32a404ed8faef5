"""Read the functions and arguments of rendered states."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

# Salt's "high data": the states of an SLS by their IDs.
States = Mapping[str, Any]


class Call(NamedTuple):
    """The execution function that a state calls on a host, or else the SLS that it applies."""

    function: str
    keywords: Mapping[str, Any]

    def list_applied_sls(self) -> list[str]:
        return list(self.keywords.get("sls", ()))


def list_calls(state_id: str, state: object) -> list[Call]:
    """Return what one of the known states does on its host."""
    return [
        Call(function, {"sls": arguments["sls"]})
        if function == "salt.state"
        else Call(arguments.get("name", state_id), arguments.get("kwarg", {}))
        for function, arguments in list_declarations(state)
    ]


def list_declarations(state: object) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each state function under one ID, with its arguments."""
    for module, items in state.items() if isinstance(state, Mapping) else ():
        if module.startswith("__") or not isinstance(items, list):
            continue
        pairs = [pair for item in items if isinstance(item, Mapping) for pair in item.items()]
        for function in (item for item in items if isinstance(item, str)):
            yield f"{module}.{function}", {str(key): value for key, value in pairs}
