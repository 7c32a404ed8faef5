"""Decide when each node may start.

Start at ``scheduler``, which runs the nodes' steps. It holds nodes back if ``peer_limit`` says that
too many are unfinished, or ``failure_streak`` that the first ones have all failed alike. ``canary``
sits above it, and sends one node ahead of a large batch.
"""
