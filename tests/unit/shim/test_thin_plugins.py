"""The plugins for Salt 3002 must offer what the real ones do, in the syntax of Python 3.6."""

import ast
import inspect

import pytest
from salt.exceptions import CommandExecutionError

from bundle import thin_plugins
from tests import extension
from tests.extension import ROOT


def load_thin(plugin):
    namespace = {"__opts__": {}}
    exec(thin_plugins.render_plugin(ROOT, plugin), namespace)
    return namespace


def describe_functions(namespace, module_name):
    return {
        name: (str(inspect.signature(function)), inspect.cleandoc(function.__doc__))
        for name, function in namespace.items()
        if inspect.isfunction(function)
        and not name.startswith("_")
        and function.__module__ == module_name
    }


@pytest.mark.parametrize("plugin", thin_plugins.FORWARDED_PLUGINS)
def test_thin_plugin_has_the_functions_of_the_real_one(plugin):
    kind, name = plugin.removeprefix("_").removesuffix(".py").split("/")
    real = extension.load(kind, name)
    thin = load_thin(plugin)

    expected = describe_functions(vars(real), real.__name__)

    assert expected
    assert describe_functions(thin, thin["_forward"].__module__) == expected


def test_call_on_a_minion_is_explained():
    with pytest.raises(CommandExecutionError, match="master"):
        load_thin("_modules/metalk8s_expand.py")["manifest"]("w-1")


def test_code_in_the_process_of_salt_has_the_syntax_of_python_3_6():
    sources = {
        name: data
        for name, data in thin_plugins.collect_files(ROOT).items()
        if name.endswith(".py") and not name.endswith("/child.py")
    }
    for pattern in (
        "platform/salt/in_process/*.py",
        "platform/salt/__init__.py",
        "pillar_guard/*.py",
    ):
        paths = list(extension.PACKAGE.glob(pattern))
        assert paths, pattern
        for path in paths:
            sources[str(path)] = path.read_bytes()

    for name, source in sources.items():
        ast.parse(source, name, feature_version=(3, 6))
        assert b"from __future__ import annotations" not in source, name
