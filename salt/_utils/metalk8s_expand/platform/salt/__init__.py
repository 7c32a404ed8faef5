"""Clients for the Salt master: pillar, minion keys, minions, orchestrations, jobs and events.

These modules interpret what Salt returns, and leave the calls themselves to ``salt_calls``. Start
at ``minions`` for a job on minions, and at ``orchestrations`` for one on the master.
``running_jobs`` finds the master's jobs, whoever has started them. ``cache`` stores this
extension's files.
"""
