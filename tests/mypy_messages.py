"""A mypy plugin that rejects a message in an f-string or in ``str.format``.

The result would be a plain string, without the message's commands, code and node. mypy itself
rejects ``+`` and ``str.join``, but it accepts any object in a replacement field. Where plain text
is wanted, say so with ``.text``, ``str()`` or ``!s``.
"""

from __future__ import annotations

from collections.abc import Callable

from mypy.errorcodes import ErrorCode
from mypy.nodes import StrExpr
from mypy.plugin import MethodContext, Plugin
from mypy.types import Instance, Type, UnionType, get_proper_type

MESSAGE_CLASSES = (
    "metalk8s_expand.platform.errors.ExpandError",
    "metalk8s_expand.platform.errors.InvalidField",
    "metalk8s_expand.platform.messages.Command",
    "metalk8s_expand.platform.messages.Hint",
    "metalk8s_expand.platform.messages.Message",
    "metalk8s_expand.platform.messages.Notice",
)
FLATTENED = ErrorCode("flattened-message", "Keep messages out of plain strings", "General")
# mypy turns each field of an f-string into a call of ``format``. This is the template of {x!s}.
EXPLICIT_CONVERSION = "{!s:{}}"


class MessagePlugin(Plugin):
    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        return check_format if fullname == "builtins.str.format" else None


def check_format(call: MethodContext) -> Type:
    template = getattr(getattr(call.context, "callee", None), "expr", None)
    is_explicit = isinstance(template, StrExpr) and template.value == EXPLICIT_CONVERSION
    if not is_explicit and any(is_message(kind) for group in call.arg_types for kind in group):
        message = "Formatting drops the commands of this message; compose it with Hint(...)"
        call.api.fail(message, call.context, code=FLATTENED)
    return call.default_return_type


def is_message(kind: Type) -> bool:
    kind = get_proper_type(kind)
    if isinstance(kind, UnionType):
        return any(map(is_message, kind.items))
    return isinstance(kind, Instance) and any(map(kind.type.has_base, MESSAGE_CLASSES))


def plugin(version: str) -> type[Plugin]:
    return MessagePlugin
