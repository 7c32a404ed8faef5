"""The runner functions: parse the arguments, call a workflow, return its result.

Runs in the runner, on the Salt master.
"""
