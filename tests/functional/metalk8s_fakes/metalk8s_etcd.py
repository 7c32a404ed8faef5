"""Replace MetalK8s's client of etcd. The node's learner exists. This must stay valid Python 3.6."""

PEER_URL = "https://192.0.2.8:2380"


def get_etcd_member_list(**options):
    return []


def urls_exist_in_cluster(peer_urls):
    return peer_urls == [PEER_URL]


def add_etcd_node(peer_urls):
    raise AssertionError("the deployment adds a voter")


def check_etcd_health(minion_id):
    return "cluster is healthy"
