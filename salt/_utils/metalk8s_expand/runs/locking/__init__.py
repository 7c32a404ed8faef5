"""The cluster-wide lock, which allows one run at a time.

Start at ``lock``, which acquires, renews and releases the Lease. ``rules`` decides when it has
expired, and ``holder`` tells whether the process that holds it is alive. Through ``stop``, another
process can annotate the Lease to end the run.
"""
