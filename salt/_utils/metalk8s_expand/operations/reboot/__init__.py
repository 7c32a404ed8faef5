"""Reboot nodes. ``plan`` has the order and the refusals, and ``steps`` what happens to a node."""
