"""Check the cluster and the new hosts before anything is changed.

``cluster_checks`` comes first, and needs no host. For the hosts, start at ``hosts``. It collects
``cluster_facts``, and sends ``platform/remote/host_facts.py`` to each host with a
``facts_request``. ``peer_ports`` and ``trials`` add the results of real attempts. ``findings``
then runs all ``checks`` on those facts, and ``render`` prints the outcome.

``ssh`` and ``host_keys`` serve the commands ``check_ssh`` and ``host_keys``, and ``next_boot``
checks a node before it is rebooted.
"""
