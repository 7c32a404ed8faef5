"""Find the codes of errors, problems, warnings and findings in the product's source.

A code is a string in one of these places:

* an argument, a variable or a JSON key named ``code``, or with a name that ends in ``_code``
* a member of an enum whose name ends in ``Code``

Any other expression in such a place must pass on a code from one of them. ``Scan.unresolved`` lists
those that do not, so that a computed code cannot go unnoticed.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from docs.generator.source import ROOT

SOURCES = ("salt", "packaging/bundle", "packaging/old_minion", "packaging/shim")
# Exit codes, HTTP statuses and TLS errors are numbers.
_CODE_NAME = re.compile(r"(?!.*(exit|return|status|verify)_code)(\w+_)?code", re.IGNORECASE)


@dataclass
class Scan:
    """The result of a scan. Locations have the form ``PATH:LINE``."""

    locations_by_code: dict[str, list[str]] = field(default_factory=dict)
    # The source of each expression whose codes are unknown, by its location.
    unresolved: dict[str, str] = field(default_factory=dict)


def scan_product() -> Scan:
    paths = sorted(path for source in SOURCES for path in (ROOT / source).rglob("*.py"))
    return scan({str(path.relative_to(ROOT)): path.read_text(encoding="utf-8") for path in paths})


def scan(sources: Mapping[str, str]) -> Scan:
    """Scan Python sources, given by their paths."""
    modules = {path: list(ast.walk(ast.parse(text))) for path, text in sources.items()}
    shared = dict(pair for nodes in modules.values() for pair in _find_code_parameters(nodes))
    result = Scan()
    for path, nodes in modules.items():
        # A module's own function hides another module's function of the same name.
        own = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
        positions = {name: shared[name] for name in shared.keys() - own}
        positions.update(_find_code_parameters(nodes))
        expressions = [each for node in nodes for each in _list_code_values(node, positions)]
        expressions += _find_looped_codes(nodes)
        for value in (branch for each in expressions for branch in _list_branches(each)):
            location = f"{path}:{value.lineno}"
            if isinstance(value, ast.Constant):
                if isinstance(value.value, str) and value.value:
                    result.locations_by_code.setdefault(value.value, []).append(location)
            elif not _passes_code_on(value):
                result.unresolved[location] = ast.unparse(value)
    return result


def _find_code_parameters(nodes: list[ast.AST]) -> Iterator[tuple[str, int]]:
    """Yield each function and dataclass that takes a code, with the position of that argument."""
    methods = {item for node in nodes if isinstance(node, ast.ClassDef) for item in node.body}
    for node in nodes:
        # The name of a method does not say which class it belongs to. Pass its code by keyword.
        if isinstance(node, ast.FunctionDef) and node not in methods:
            names = [argument.arg for argument in node.args.args]
        elif isinstance(node, ast.ClassDef) and node.decorator_list:
            names = [ast.unparse(x.target) for x in node.body if isinstance(x, ast.AnnAssign)]
        else:
            continue
        yield from ((node.name, i) for i, name in enumerate(names) if _CODE_NAME.fullmatch(name))


def _list_code_values(node: ast.AST, positions: Mapping[str, int]) -> list[ast.expr]:
    """Return the expressions that a syntax node uses as codes."""
    named: list[tuple[object, ast.expr | None]] = []
    match node:
        case ast.Call(ast.Name(name) | ast.Attribute(_, name), arguments) if name in positions:
            return arguments[positions[name] :][:1]
        case ast.ClassDef(name, body=body) if name.endswith("Code"):
            return [member.value for member in body if isinstance(member, ast.Assign)]
        case ast.keyword(name, value):
            named = [(name, value)]
        case ast.Assign([ast.Name(name)], value):
            named = [(name, value)]
        case ast.AnnAssign(ast.Name(name)):
            named = [(name, node.value)]
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
            named = list(zip(map(ast.unparse, targets), values, strict=False))
        case ast.Dict(keys, values):
            named = [(getattr(key, "value", None), values[i]) for i, key in enumerate(keys)]
        case ast.arguments():
            names = [argument.arg for argument in (*node.args, *node.kwonlyargs)]
            defaults = [*node.defaults, *node.kw_defaults]
            named = list(zip(names[::-1], defaults[::-1], strict=False))
    return [value for name, value in named if value and _CODE_NAME.fullmatch(str(name))]


def _find_looped_codes(nodes: list[ast.AST]) -> Iterator[ast.expr]:
    """Yield the codes of each loop like ``for code, text in table``, or else its iterable."""
    assigned = {ast.unparse(x.targets[0]): x.value for x in nodes if isinstance(x, ast.Assign)}
    for loop in nodes:
        if not isinstance(loop, (ast.For, ast.comprehension)):
            continue
        table = assigned.get(ast.unparse(loop.iter), loop.iter)
        for index, target in enumerate(getattr(loop.target, "elts", [loop.target])):
            if _CODE_NAME.fullmatch(ast.unparse(target)):
                for row in getattr(table, "elts", [table]):
                    yield row.elts[index] if isinstance(row, ast.Tuple) else row


def _list_branches(value: ast.expr) -> list[ast.expr]:
    if isinstance(value, ast.IfExp):
        return _list_branches(value.body) + _list_branches(value.orelse)
    if isinstance(value, ast.BoolOp):
        return [branch for operand in value.values for branch in _list_branches(operand)]
    return [value]


def _passes_code_on(value: ast.expr) -> bool:
    """Return whether an expression reads one of the places that the scan covers."""
    match value:
        case ast.Attribute(ast.Name(enum)) | ast.Call(ast.Name(enum)) if enum.endswith("Code"):
            return True
        case ast.Name(name) | ast.Attribute(_, name):
            return bool(_CODE_NAME.fullmatch(name))
        case ast.Subscript(_, ast.Constant("code")) | ast.Call(_, [ast.Constant("code")]):
            return True
        case ast.Call(ast.Name("str"), [argument]) | ast.ListComp(argument):
            return _passes_code_on(argument)
    return False
