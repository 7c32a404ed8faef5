"""Clients for the Salt master: pillar, minion keys, minions, orchestrations, jobs and events.

Start at ``minions`` for a job on minions, and at ``orchestrations`` for one on the master.
``running_jobs`` finds the master's jobs, whoever has started them. ``cache`` stores this
extension's files.

On Salt 3002, these modules run in a child process that cannot import Salt. So they reach Salt only
through ``in_process.dispatch``. Python 3.6 imports this file, which must therefore stay empty.
"""
