"""A queue of requests to add nodes, which arrive as Salt events, and the code that processes it.

The runner function ``request`` adds a request to ``store``. For ``work``, start at ``worker``: it
adds the nodes that ``rules`` finds due in one expansion, except the deployed and removed ones.
"""
