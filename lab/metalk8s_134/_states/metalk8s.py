"""States that Salt lacks, or that MetalK8s implements differently."""

import hashlib
import os
import time


def static_pod(name, source, configuration):
    """Write a static Pod manifest, so that the Pod restarts when its configuration file changes."""
    with open(configuration, "rb") as file:
        digest = hashlib.sha256(file.read()).hexdigest()
    with open(source) as file:
        desired = file.read().replace("@DIGEST@", digest)
    current = ""
    if os.path.exists(name):
        with open(name) as file:
            current = file.read()
    changes = {} if current == desired else {"digest": digest}
    if changes and not __opts__["test"]:
        # As in MetalK8s, only the kubelet package creates this directory.
        if not os.path.isdir(os.path.dirname(name)):
            comment = f"the directory {os.path.dirname(name)} does not exist"
            return {"name": name, "result": False, "changes": {}, "comment": comment}
        # The kubelet would start a Pod from a half-written file; it ignores dotfiles.
        temporary = os.path.join(os.path.dirname(name), f".{os.path.basename(name)}")
        with open(temporary, "w", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            file.write(desired)
        os.rename(temporary, name)
    result = None if changes and __opts__["test"] else True
    return {"name": name, "result": result, "changes": changes, "comment": ""}


def saltutil_cmd(name, **kwargs):
    """Call a function on minions, optionally through salt-ssh.

    The changes map each minion to its return value, or to its exit code and output if it failed.
    """
    changes = {}
    failed = []
    for minion, response in __salt__["saltutil.cmd"](fun=name, **kwargs).items():
        if "stderr" in response or "stdout" in response:
            outcome = {key: response.get(key) for key in ("retcode", "stderr", "stdout")}
        else:
            outcome = response.get("ret", response.get("return", False))
        changes[minion] = outcome
        if response.get("retcode") or response.get("failed") or outcome is False:
            failed.append(minion)
    comment = "Function ran successfully" if changes else "No minions responded"
    if failed:
        comment = f"Running function {name} failed on minions: {', '.join(failed)}"
    result = bool(changes) and not failed
    return {"name": name, "result": result, "changes": changes, "comment": comment}


def module_run(name, attempts=1, sleep_time=10, **kwargs):
    """Call one execution function, at most ``attempts`` times."""
    [(function, arguments)] = [(key, value) for key, value in kwargs.items() if "." in key]
    function_kwargs = {key: value for argument in arguments for key, value in argument.items()}
    comment = ""
    for attempt in range(attempts):
        if attempt:
            time.sleep(sleep_time)
        try:
            return_value = __salt__[function](**function_kwargs)
        except Exception as error:
            comment = str(error)
            continue
        return {"name": name, "result": True, "changes": {"ret": return_value}, "comment": function}
    return {"name": name, "result": False, "changes": {}, "comment": f"{function}: {comment}"}
