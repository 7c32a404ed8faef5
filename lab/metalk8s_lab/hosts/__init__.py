"""Manage the lab's hosts: their containers, disks, cgroups, identities and network.

This code runs as root on the machine that hosts the lab.
"""
