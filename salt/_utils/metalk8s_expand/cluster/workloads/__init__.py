"""What a change to a node does to the Pods on it.

Before an eviction, ``placement`` and ``admission`` predict which Pods will not come back.
``eviction`` evicts them, ``dns`` holds back the last replica of CoreDNS, and ``blocked_pods`` says
why a Pod stays. Afterwards, ``recovery`` observes whether their ``owners`` have replaced them.
"""
