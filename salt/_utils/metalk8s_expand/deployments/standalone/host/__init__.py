"""The code behind the states that run on the host being deployed.

Start at the state in ``salt/_states`` that calls a module. Only ``etcd_member`` has several parts:
it reads and writes through ``etcd_files``, and watches the new member with ``etcd_startup``.
``fence`` keeps the jobs of a run that has lost the lock from changing the host.
"""
