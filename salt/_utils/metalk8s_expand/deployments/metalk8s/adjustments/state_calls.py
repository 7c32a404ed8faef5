"""Reduce rendered states to the functions that they call.

An SLS can spell the same call in many ways, for example with ``salt.function`` or with either
syntax of ``module.run``. All of them result in the same ``Call``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

from metalk8s_expand.deployments.metalk8s import releases

# Salt's "high data": the states of an SLS by their IDs.
States = Mapping[str, Any]

# State functions that only call another function: on minions, locally, and as a runner.
_REMOTE_WRAPPERS = ("salt.function", *releases.REMOTE_WRAPPERS)
_LOCAL_WRAPPERS = ("module.run", "loop.until_no_eval", *releases.LOCAL_WRAPPERS)
_RUNNER_WRAPPER = "salt.runner"
_ORCHESTRATE_FUNCTIONS = ("state.orchestrate", "state.orch")

REQUISITES = {
    name + suffix
    for name in ("require", "watch", "prereq", "onchanges", "onfail", "listen")
    for suffix in ("", "_in", "_any", "_all")
}
# These arguments decide when and how a state runs, but not what it does.
_SCHEDULING_ARGUMENTS = {
    *REQUISITES,
    *("order", "failhard", "parallel", "fire_event", "onlyif", "unless", "creates"),
    *("retry", "attempts", "sleep_time"),
}


@dataclass(frozen=True)
class Call:
    """A call of a state, execution or runner function."""

    function: str
    positional: tuple[Any, ...]
    keywords: Mapping[str, Any]

    def bind(self, *parameters: str) -> dict[str, Any]:
        """Return the arguments by name, given the names of the function's parameters."""
        return {**dict(zip(parameters, self.positional, strict=False)), **self.keywords}

    def list_applied_sls(self) -> list[str]:
        """Return the names of the SLS that a call of ``salt.state`` applies."""
        return _split_names(self.keywords.get("sls"))

    def list_nested_sls(self) -> list[str]:
        """Return the names of the SLS that this call orchestrates, if any."""
        if self.function not in _ORCHESTRATE_FUNCTIONS:
            return []
        return _split_names(self.bind("mods").get("mods"))


def list_calls(state_id: str, state: object) -> list[Call]:
    """Return everything that the state declaration with this ID calls."""
    calls: list[Call] = []
    for function, declared in list_declarations(state):
        arguments = {key: declared[key] for key in declared.keys() - _SCHEDULING_ARGUMENTS}
        # A state may pass on the whole pillar, which has secrets and mentions everything.
        arguments.pop("pillar", None)
        name = arguments.pop("name", state_id)
        for each_name in _as_list(arguments.pop("names", name)):
            calls += _unwrap(function, str(each_name), arguments)
        if "check_cmd" in arguments:
            calls.append(Call("cmd.retcode", (arguments["check_cmd"],), {}))
    return calls


def find_shared_states(states: States) -> set[str]:
    """Return the IDs of the states whose arguments another state inherits through ``use``."""
    declared = [(key, each) for key in states for _, each in list_declarations(states[key])]
    patterns = [pattern for _, each in declared for pattern in list_targets(each.get("use"))]
    shared = set()
    for state_id, arguments in declared:
        names = (state_id, str(arguments.get("name", state_id)))
        is_used = any(fnmatchcase(name, pattern) for name in names for pattern in patterns)
        if is_used or "use_in" in arguments:
            shared.add(state_id)
    return shared


def list_targets(requisite: object) -> list[str]:
    """Return the IDs, names or patterns that a requisite refers to."""
    return [
        str(name)
        for target in _as_list(requisite)
        for name in (target.values() if isinstance(target, Mapping) else [target])
    ]


def list_declarations(state: object) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each state function under one ID, with its arguments."""
    for module, items in _as_dict(state).items():
        if not module.startswith("__"):
            functions, arguments = _split_arguments(items)
            yield from ((f"{module}.{function}", arguments) for function in functions)


def _unwrap(function: str, name: str, arguments: Mapping[str, Any]) -> list[Call]:
    """Return the calls that a state function forwards, or else the call of that function itself."""
    keywords = dict(arguments)
    if function in _LOCAL_WRAPPERS:
        called = sorted(key for key in keywords if "." in key)
        if called:
            return [Call(key, *_split_arguments(keywords[key])) for key in called]
        # In the legacy syntax, the prefix escapes names that the state system reserves.
        nested_keywords = _as_dict(keywords.pop("kwargs", None))
        keywords = {key.removeprefix("m_"): value for key, value in keywords.items()}
        return [Call(name, (), keywords | nested_keywords)]
    if function in (*_REMOTE_WRAPPERS, _RUNNER_WRAPPER):
        positional = tuple(_as_list(keywords.pop("arg", None)))
        forwarded = _as_dict(keywords.pop("kwarg", None))
        if function == _RUNNER_WRAPPER:
            forwarded.update(keywords)
            # As a runner function, this is another name for an orchestration.
            if name == "state.sls":
                name = _ORCHESTRATE_FUNCTIONS[0]
        forwarded.pop("pillar", None)
        return [Call(name, positional, forwarded)]
    return [Call(function, (), {"name": name, **keywords})]


def _split_arguments(items: object) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Split Salt's list of values and one-key mappings into the values and one mapping."""
    values = []
    keywords: dict[str, Any] = {}
    for item in _as_list(items):
        if isinstance(item, Mapping):
            keywords.update(_as_dict(item))
        else:
            values.append(item)
    return tuple(values), keywords


def _split_names(value: object) -> list[str]:
    return [name.strip() for entry in _as_list(value) for name in str(entry).split(",")]


def _as_list(value: object) -> list[Any]:
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def _as_dict(value: object) -> dict[str, Any]:
    return {str(key): item for key, item in value.items()} if isinstance(value, Mapping) else {}
