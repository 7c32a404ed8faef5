"""Add roles to a deployed node, and take them back if that fails.

A deployment reads the node's roles from its labels, so they have to be set first. Other nodes trust
those labels too. The journal therefore lists the roles that are labeled but not yet verified.
"""
