"""List and add etcd members from the Salt master."""

import json
import ssl
import urllib.request

import salt.cache
from salt.exceptions import CommandExecutionError

PKI = "/etc/kubernetes/pki/etcd"
TIMEOUT_S = 30
STATUS = "/v3/maintenance/status"


def _post(endpoint, path, body):
    context = ssl.create_default_context(cafile=f"{PKI}/ca.crt")
    context.load_cert_chain(f"{PKI}/healthcheck-client.crt", f"{PKI}/healthcheck-client.key")
    request = urllib.request.Request(f"{endpoint}{path}", data=json.dumps(body).encode())
    with urllib.request.urlopen(request, timeout=TIMEOUT_S, context=context) as response:
        return json.load(response)


def _read_endpoint(minion_id):
    """Return the client URL for the address in a minion's mine, or None."""
    cache = salt.cache.factory(__opts__)
    # Salt 3008 has one bank for all mines.
    mine = cache.fetch(f"minions/{minion_id}", "mine") or cache.fetch("mine", minion_id) or {}
    address = mine.get("control_plane_ip")
    return f"https://{address}:2379" if address else None


def find_endpoint(nodes=None):
    """Return the URL of the first etcd node that responds to Status, or None.

    A learner responds to Status too, but rejects every request for members.
    """
    for name in __salt__["metalk8s.minions_by_role"]("etcd", nodes=nodes):
        endpoint = _read_endpoint(name)
        if endpoint is None:
            continue
        try:
            _post(endpoint, STATUS, {})
        except OSError:
            continue
        return endpoint
    return None


def _require_endpoint():
    endpoint = find_endpoint()
    if endpoint is None:
        raise CommandExecutionError("no etcd member responds")
    return endpoint


def members(endpoint=None):
    """Return all members with ``name`` and ``peer_urls``. A failed request is not retried."""
    endpoint = endpoint or _require_endpoint()
    response = _post(endpoint, "/v3/cluster/member/list", {"linearizable": False})
    return [
        {
            "id": member["ID"],
            "name": member.get("name", ""),
            "peer_urls": member.get("peerURLs", []),
            "client_urls": member.get("clientURLs", []),
        }
        for member in response.get("members", [])
    ]


def add_etcd_node(peer_urls):
    """Add a voting member, and return it."""
    return _post(_require_endpoint(), "/v3/cluster/member/add", {"peerURLs": peer_urls})["member"]


def check_etcd_health(minion_id):
    """Get the member list from this minion's etcd, then request the status of every member."""
    for member in members(_read_endpoint(minion_id)):
        _post(member["client_urls"][0], STATUS, {})
    return True
