"""What a change to a node does to the Pods on it.

Start at ``prediction``, which finds the losses with ``loss_rules`` and ``placement``. ``eviction``
evicts Pods, and ``blocked_pods`` says why one stays. ``recovery`` observes whether their ``owners``
replace them.
"""
