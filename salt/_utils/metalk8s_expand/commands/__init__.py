"""The runner functions: parse the arguments, call the operations, and render the result.

Start at ``lifecycle``, which shows what every command that changes the cluster goes through.
``remove_node`` is a short example of one. Commands that only read take no lock.
"""
