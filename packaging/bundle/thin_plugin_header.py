"""The start of every thin plugin. ``thin_plugins.py`` replaces this docstring and adds the rest."""

import functools
import inspect
import os
import sys

import salt.exceptions

# The path of the real plugin, relative to the directory salt/ of the installed tree.
_PLUGIN = "@PLUGIN@"
# The master option in which the installer names that tree. Minions do not have it.
_TREE_OPTION = "metalk8s_expand_tree"


def _forward(function):
    """Make a function call the real plugin's function of the same name, in a child process."""

    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        tree = __opts__.get(_TREE_OPTION)
        if not tree:
            raise salt.exceptions.CommandExecutionError(
                f"{function.__name__} only works on the Salt master, after ./install has run there"
            )
        for directory in (os.path.join(tree, "shim"), os.path.join(tree, "salt", "_utils")):
            if directory not in sys.path:
                sys.path.append(directory)
        from metalk8s_expand_shim.forward import call_plugin

        return call_plugin(tree, _PLUGIN, function.__name__, args, kwargs, globals())

    # Salt inspects the signature to pass arguments, and does not follow ``__wrapped__``.
    wrapper.__signature__ = inspect.signature(function)
    return wrapper
