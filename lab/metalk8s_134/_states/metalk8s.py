"""States that Salt has not, or not in this form."""

import hashlib
import os
import time


def static_pod(name, source, configuration):
    """Give a Pod to the kubelet, and another one when its configuration has changed."""
    with open(configuration, "rb") as file:
        digest = hashlib.sha256(file.read()).hexdigest()
    with open(source) as file:
        wanted = file.read().replace("@DIGEST@", digest)
    found = ""
    if os.path.exists(name):
        with open(name) as file:
            found = file.read()
    changes = {} if found == wanted else {"digest": digest}
    if changes and not __opts__["test"]:
        # As in MetalK8s, only the kubelet package creates this directory.
        if not os.path.isdir(os.path.dirname(name)):
            comment = f"the directory {os.path.dirname(name)} does not exist"
            return {"name": name, "result": False, "changes": {}, "comment": comment}
        # The kubelet would start a Pod from a half-written file; it skips those with a dot.
        hidden = os.path.join(os.path.dirname(name), f".{os.path.basename(name)}")
        with open(hidden, "w", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            file.write(wanted)
        os.rename(hidden, name)
    result = None if changes and __opts__["test"] else True
    return {"name": name, "result": result, "changes": changes, "comment": ""}


def saltutil_cmd(name, **kwargs):
    """Call a function on minions, also through salt-ssh.

    The changes have, by minion, what it returned, or its exit code and output if it failed.
    """
    changes, failed = {}, []
    for minion, answer in __salt__["saltutil.cmd"](fun=name, **kwargs).items():
        if "stderr" in answer or "stdout" in answer:
            shown = {key: answer.get(key) for key in ("retcode", "stderr", "stdout")}
        else:
            shown = answer.get("ret", answer.get("return", False))
        changes[minion] = shown
        if answer.get("retcode") or answer.get("failed") or shown is False:
            failed.append(minion)
    comment = "Function ran successfully" if changes else "No minions responded"
    if failed:
        comment = f"Running function {name} failed on minions: {', '.join(failed)}"
    result = bool(changes) and not failed
    return {"name": name, "result": result, "changes": changes, "comment": comment}


def module_run(name, attempts=1, sleep_time=10, **kwargs):
    """Call one execution function, at most ``attempts`` times."""
    [(function, arguments)] = [(key, value) for key, value in kwargs.items() if "." in key]
    given = {key: value for one in arguments for key, value in one.items()}
    comment = ""
    for attempt in range(attempts):
        if attempt:
            time.sleep(sleep_time)
        try:
            done = __salt__[function](**given)
        except Exception as error:
            comment = str(error)
            continue
        return {"name": name, "result": True, "changes": {"ret": done}, "comment": function}
    return {"name": name, "result": False, "changes": {}, "comment": f"{function}: {comment}"}
