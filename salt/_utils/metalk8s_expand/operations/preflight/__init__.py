"""Check the cluster and the new hosts before anything is changed.

``cluster_checks`` comes first, and needs no host. For the hosts, start at ``hosts``. It collects
``cluster_facts``, and sends ``platform/remote/host_facts.py`` to each host with a
``facts_request``. ``peer_ports`` and ``bgp_port`` add the results of real connections. ``findings``
then runs all ``checks`` on those facts, and ``render`` prints the outcome.
"""
