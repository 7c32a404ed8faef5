"""Read the results of runner functions."""


def read_deployment(result, name):
    """Return the entry of one node in a report or a plan."""
    entries = result.get("nodes") or [*result["control_plane"], *result["workers"]]
    [entry] = [item for item in entries if name in (item.get("name"), item.get("node"))]
    return entry


def step_names(report):
    """Return the names of the steps that a removal has run."""
    return [step["name"] for node in report["nodes"] for step in node["steps"]]


def error_of(result):
    """Return the error of a refused or failed removal."""
    return result.get("error") or result["nodes"][0]["error"]
