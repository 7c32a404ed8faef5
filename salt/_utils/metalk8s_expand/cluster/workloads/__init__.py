"""What a change to a node does to the Pods on it.

Start at ``prediction``, which finds the ``losses`` with ``loss_rules``, ``volumes``, ``placement``
and ``admission``. ``eviction`` evicts Pods, ``dns`` holds back the last replica of CoreDNS, and
``blocked_pods`` says why a Pod stays. ``recovery`` observes whether their ``owners`` replace them.
"""
