"""Run the extension on Salt 3002, whose Python 3.6 cannot import the library.

Salt loads thin plugins, which ``bundle/thin_plugins.py`` generates. For each call, a thin plugin
starts a child process under the newer Python that the archive ships. The child loads the real
plugin of the same name and calls the same function. Whenever the library needs Salt, the child asks
Salt's process to make the call: see ``platform/salt/in_process/dispatch.py`` in the library.

``child.py`` runs in the child, ``wire.py`` in both processes, and the rest in Salt's process. All
but ``child.py`` must work on Python 3.6.
"""
