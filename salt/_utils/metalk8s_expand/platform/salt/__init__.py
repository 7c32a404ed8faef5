"""Clients for the Salt master: pillar, minion keys, minions, orchestrations, jobs and events."""
