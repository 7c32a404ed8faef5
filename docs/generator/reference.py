"""Render ``docs/reference.md``."""

from __future__ import annotations

import ast
import re
import textwrap

from docs.generator.checks import render_checks
from docs.generator.json_output import render_json
from docs.generator.markdown import GENERATED_NOTICE, format_table
from docs.generator.pillar import render_keys
from docs.generator.source import ROOT, SALT, list_public_functions
from docs.generator.tables import (
    render_master_options,
    render_ports,
    render_profiles,
    render_versions,
)
from metalk8s_expand.operations.expansion.steps import EXPANSION_STEPS
from metalk8s_expand.operations.reboot.steps import REBOOT_STEPS
from metalk8s_expand.operations.removal.steps import REMOVAL_STEPS
from metalk8s_expand.platform.remote import reset_host
from metalk8s_expand.runs.output import events
from metalk8s_expand.runs.output.events import StepState

PAGE = ROOT / "docs" / "reference.md"
HEAD = f"""\
# Reference

{GENERATED_NOTICE}

[Functions](#functions) · [Declaration](#declaration) · [Profiles](#profiles) ·
[Master options](#master-options) · [Supported versions](#supported-versions) · [Ports](#ports) ·
[Preflight checks](#preflight-checks) · [States](#states) · [Execution module](#execution-module) ·
[Steps](#steps) · [Events](#events) · [JSON](#json) ·
[Paths that a removal wipes](#paths-that-a-removal-wipes) · [Exit codes and errors](errors.md)

A colon in the name of a key stands for nesting: write `preflight:skip` as `skip:` indented below
`preflight:`, never as one key.
"""
BEFORE_134 = """\
### Before 134

* Any salt-api job older than ten seconds counts as a deployment from the MetalK8s UI, and blocks a
  run. A more recent one is not detected.
* Up to 133.0.13, a deployment that was interrupted in the UI only shows as a cordon. Finish it
  with `expand NODE redeploy=True`.
* On minions, `metalk8s_expand_host.certificates` returns PEM text instead of parsed fields.
* Their Salt has [an unfixed vulnerability](security.md#minions).
"""
FILE_LIMITS = """\
### Limits of its files

A file may be nested 100 levels deep. YAML aliases may expand it to 100,000 values, or to 50 times
its size if that is more.

[The pillar guard](declare.md#the-pillar-guard) covers `metalk8s_expand.sls`, a directory
`metalk8s_expand`, any file with that top-level key, and what these include. It also drops the keys
`networks`, `certificates` and `metalk8s` from such a file, because they would override MetalK8s's.
"""
STANDALONE_CLUSTER = """\
## A cluster without MetalK8s

The pillar key `metalk8s:cluster` has:

* `version`, `bootstrap`: the bootstrap node's version, and its `name`, `address`, `roles` and
  `taints`
* `networks`: `pod`, `service`, `dns` (the address of the DNS Service) and `domain`
* `artifacts`: the store's `url`, its `directory` on the bootstrap node, and the `sha256` of each
  file by name
* `images`: references for `etcd`, `kube-apiserver`, `kube-controller-manager`, `kube-scheduler`,
  `kube-proxy`, `coredns`, `flannel`, `pause` and `busybox`
* `certificate_days`, `certificate_renew_days`: how long certificates are valid (365), and how
  early they are renewed (30)
* `dns_upstream`: name servers for CoreDNS. After a change, apply `metalk8s.roles.bootstrap` on the
  bootstrap node
* `cgroup_driver`, `restrict_oom_score_adj`, `kubelet`: options for containerd and the kubelet
"""
POD_TEST_LIMITS = """\
### Limits of the Pod test

One subnet crossing is tested for each node, not every pair of subnets. If the node reaches its
neighbors, but none of them reaches the other subnet either, the test is inconclusive.

The peer's Pod may start during the deployment. The Pods of a killed run stop after 15 minutes, and
the next expansion that runs the test deletes them.

Once the test has found the node's routes, `expand` annotates its node-problem-detector Pod if that
is still pending, so that the kubelet retries at once. The restricted role does not allow this,
which can cost 15 s.
"""
WIPE_LIMITS = """\
The wipe leaves:

* packages, other logs, disks, local volumes and host paths
* other programs' firewall rules and routes, and until a reboot any that the host's `iptables-save`
  or `ipset` cannot read
* anything that is mounted or linked below a wiped path

If a wiped directory is a link, its target is emptied. The removal is refused before any change if
the target is missing or has an entry that is not known to be the cluster's, and if a data
directory is on a network file system.
"""


def render_page() -> str:
    sections = (
        HEAD, _functions(), render_keys(), FILE_LIMITS, STANDALONE_CLUSTER, render_profiles(),
        render_master_options(), render_versions(), BEFORE_134, render_ports(), render_checks(),
        POD_TEST_LIMITS, _states(), _execution_module(), _steps(), _events(), render_json(),
        _paths(),
    )  # fmt: skip
    return "\n".join(sections)


def _functions() -> str:
    lines = ["## Functions", ""]
    lines += [
        "Call these with `metalk8s-expand NAME` on the bootstrap node, or with",
        "`salt-run metalk8s_expand.NAME` in the Salt master's container.",
        "",
    ]
    for function in list_public_functions(SALT / "_runners" / "metalk8s_expand.py"):
        if function.name != "runner_boundary":
            lines += [
                f"### {function.name}",
                "",
                f"`{function.name}({ast.unparse(function.args)})`",
                "",
            ]
            lines += [_described(ast.get_docstring(function) or ""), ""]
    return "\n".join(lines)


def _states() -> str:
    lines = ["## States", "", "Use these in orchestrations on the master.", ""]
    for function in list_public_functions(SALT / "_states" / "metalk8s_expand.py"):
        signature = f"metalk8s_expand.{function.name}({ast.unparse(function.args)})"
        lines += [f"`{signature}`", "", _described(ast.get_docstring(function) or ""), ""]
    return "\n".join(lines)


def _execution_module() -> str:
    introduction = "Call these on the master, from Jinja or with `salt-run salt.cmd`."
    lines = ["## Execution module", "", introduction, ""]
    for function in list_public_functions(SALT / "_modules" / "metalk8s_expand.py"):
        signature = f"metalk8s_expand.{function.name}({ast.unparse(function.args)})"
        summary = " ".join((ast.get_docstring(function) or "").split("\n\n")[0].split())
        lines.append(f"* `{signature}`: {summary}")
    return "\n".join([*lines, ""])


def _described(text: str) -> str:
    """Return a docstring as Markdown: its arguments as a list, and its example as a block."""
    text, _, example = text.partition("CLI Example:")
    text, _, sls = text.partition(".. code-block:: yaml")
    lines: list[str] = []
    for line in text.strip().splitlines():
        if re.fullmatch(r"[a-z_]+", line):
            lines.append(f"* `{line}`:")
        else:
            lines.append(("  " if line.startswith("    ") else "") + line.strip())
    commands = [line.strip() for line in example.splitlines() if line.strip().startswith("salt")]
    shown = re.sub(r"``([^`]+)``", r"`\1`", "\n".join(lines))
    if sls:
        shown = "\n".join([shown, "", "```yaml", textwrap.dedent(sls).strip(), "```"])
    return "\n".join([shown, "", "```text", *commands, "```"]) if commands else shown


def _steps() -> str:
    text = (
        "A node goes through only the steps that it needs, in this order. `check_ssh` and"
        " `preflight` run on all hosts before any host is changed."
    )
    parts = [f"## Steps\n\n{text}\n"]
    for command, steps in (
        ("expand", EXPANSION_STEPS),
        ("reboot_node", REBOOT_STEPS),
        ("remove_node", REMOVAL_STEPS),
    ):
        rows = [(f"`{step.name}`", step.purpose) for step in steps]
        parts.append(format_table((f"Step of `{command}`", "Purpose"), rows))
    return "\n".join(parts)


def _events() -> str:
    made = {
        "a run has acquired the lock": events.build_start_event("RUN", "", ""),
        "a step starts, finishes or fails": events.build_step_event(
            "RUN", "NODE", "STEP", StepState.STARTED
        ),
        "a run releases the lock": events.build_end_event("RUN", "", "", 0.0, 0, None),
    }
    rows = [
        (f"`{tag}`", when, ", ".join(f"`{key}`" for key in data))
        for when, (tag, data) in made.items()
    ]
    return f"## Events\n\n{format_table(('Tag', 'When', 'Keys'), rows)}"


def _paths() -> str:
    paths = "".join(f"* `{path}`\n" for path in reset_host.PATHS)
    return f"## Paths that a removal wipes\n\n{paths}\n{WIPE_LIMITS}"
