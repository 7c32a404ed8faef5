"""Build the programs, container images and archives that the hosts need.

The builders run on the machine that hosts the lab. Each caches its result under a digest of its
inputs.
"""
