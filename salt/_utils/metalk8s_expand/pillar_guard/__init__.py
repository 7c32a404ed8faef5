"""The pillar guard: a pillar root that keeps the operator's mistakes out of the master's pillar.

It renders the operator's pillar files, which hold the node list, and passes on only what is safe.
"""
