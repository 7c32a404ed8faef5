"""Results of remote scripts, for fakes of ``SshClient.run_script``."""

import json
from types import ModuleType

from metalk8s_expand.platform.ssh.client import ScriptResult
from metalk8s_expand.platform.ssh.process import ProcessResult


def build_script_result(node: str, script: ModuleType, response: object) -> ScriptResult:
    return ScriptResult(node, script, ProcessResult(0, script.MARK + json.dumps(response), "", 0.1))
