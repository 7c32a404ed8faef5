"""What is specific to MetalK8s stays in its package. Import contracts cannot see literals."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import metalk8s_expand
from metalk8s_expand.cluster.health import pod_network
from metalk8s_expand.cluster.nodes.manifest import (
    APPLIED_VERSION_ANNOTATION,
    IN_PROGRESS_ANNOTATION,
)
from metalk8s_expand.deployments.metalk8s import releases

LIBRARY = Path(metalk8s_expand.__file__).parent
PACKAGE = LIBRARY / "deployments" / "metalk8s"
RELEASE_NAMES = (
    *(
        sls.name
        for sls in (*vars(releases).values(), *releases.OPTIONAL_ROLES.values())
        if isinstance(sls, releases.Sls)
    ),
    *pod_network.NETWORK_CONDITIONS,
    pod_network.NETWORK_TAINT,
    IN_PROGRESS_ANNOTATION,
    APPLIED_VERSION_ANNOTATION,
)
METALK8S_ONLY = (
    r"metalk8s\.(addons|kubernetes|salt|container-engine|repo)\b",
    r"metalk8s\.orchestrate\.(?!deploy_node|prepare_node|renew_certificates)\w+",
    r"\w+\.metalk8s\.scality\.com",
    r"metalk8s-(monitoring|ingress|registry|utils)",
    r"metalk8s/defaults\.yaml",
    r"/srv/scality",
    r"/var/lib/metalk8s/",
)
EXCEPTIONS = {
    # A node's health is judged from the API, whichever deployment has installed it.
    ("cluster/health/pod_network.py", "metalk8s-monitoring"),
    # Every drain judges losses by one rule, which is below the deployments.
    ("cluster/workloads/loss_rules.py", "metalk8s-monitoring"),
    # Minions on Python 3.6 get this file without the rest of the library.
    ("platform/remote/nginx_proxy.py", "/var/lib/metalk8s/"),
    # This script reaches a host as one file, and resets what either deployment has left there.
    ("platform/remote/reset/paths.py", "/var/lib/metalk8s/"),
    ("platform/remote/reset/paths.py", "/srv/scality"),
}


def list_literals(path: Path) -> Iterator[str]:
    """Yield the strings of a module, except for docstrings."""
    nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if (
            isinstance(node, ast.Constant)
            and isinstance(node.value, str)
            and node not in docstrings
        ):
            yield node.value


def find_literals(pattern: str, outside: Path | None = None) -> set[tuple[str, str]]:
    """Return the path and the text of each match in the library."""
    found = set()
    for path in LIBRARY.rglob("*.py"):
        if outside in path.parents or not re.search(pattern, path.read_text(encoding="utf-8")):
            continue
        for match in re.finditer(pattern, "\n".join(list_literals(path))):
            found.add((str(path.relative_to(LIBRARY)), match[0]))
    return found


def test_metalk8s_literals_stay_in_its_package() -> None:
    assert find_literals("|".join(METALK8S_ONLY), outside=PACKAGE) == EXCEPTIONS


def test_names_that_differ_between_releases_are_written_once() -> None:
    pattern = "|".join(map(re.escape, RELEASE_NAMES))
    assert sorted(name for _, name in find_literals(pattern)) == sorted(RELEASE_NAMES)


def test_plugins_do_not_import_the_metalk8s_package() -> None:
    plugins = list(LIBRARY.parents[1].glob("_*/*.py"))
    assert plugins
    pattern = re.compile(r"deployments(\.| import )metalk8s")
    assert [path for path in plugins if pattern.search(path.read_text(encoding="utf-8"))] == []
