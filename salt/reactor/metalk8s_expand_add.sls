#!py
"""
Queue the addition of a declared node on the event ``metalk8s/expand/add``. See docs/reactor.md.

This file uses the Python renderer, so that event data never passes through Jinja or YAML. The node name is either passed on
as a value or rejected. The reaction only queues the request; a scheduled job on the master processes the queue.
"""

import logging

log = logging.getLogger("metalk8s_expand.reactor")

# Only the length is checked here. The runner validates the characters, and that the node is declared.
MAX_NODE_NAME_LENGTH = 63
MAX_LOGGED_LENGTH = 80


def run():
    event = data if isinstance(data, dict) else {}
    # An event from a minion has its payload under "data". An event fired on the master is the payload itself.
    payload = event.get("data", event)
    node = payload.get("node") if isinstance(payload, dict) else None
    if not isinstance(node, str) or not 0 < len(node) <= MAX_NODE_NAME_LENGTH:
        sender = event.get("id") if isinstance(event.get("id"), str) else ""
        log.error("%s of %s refused: its node is %s", "metalk8s/expand/add", format_for_log(sender), format_for_log(node))
        return {}
    return {"metalk8s_expand_add": {"runner.metalk8s_expand.request": [{"args": [{"node": node}]}]}}


def format_for_log(value):
    """Format untrusted data as one short line. Containers may be huge, so only their type is given."""
    if value is None or isinstance(value, (str, bytes)):
        return ascii(value[:MAX_LOGGED_LENGTH] if value else value)
    return "of type " + type(value).__name__
