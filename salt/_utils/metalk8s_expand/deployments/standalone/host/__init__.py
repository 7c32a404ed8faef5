"""The code behind the states that run on the host being deployed.

Start at the state in ``salt/_states`` that calls a module. Only ``etcd_member`` has several parts:
it reaches the member's files and process through ``local_etcd``.
``fence`` keeps the jobs of a run that has lost the lock from changing the host.
"""
