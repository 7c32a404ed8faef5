"""What ``remove_node`` prints without a terminal."""


def test_removal_prints_each_change_once(cluster, capsys):
    cluster.opts.update({"__cli": "salt-run", "output": "json"})
    assert cluster.remove("cp-1")["retcode"] == 0

    lines = [line.split(maxsplit=2)[2] for line in capsys.readouterr().err.splitlines()]
    assert lines[1:] == [
        "cordon: Node cordoned",
        "drain: evicting Pods",
        "drain: 0 Pods evicted in 1 s",
        "leadership: etcd leadership moved to another member",
        "api_server: API server stopped",
        "member: etcd member removed",
        "retire: stopping services and wiping the host",
        "retire: host wiped",
        "node: Node deleted",
    ]
