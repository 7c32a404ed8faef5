"""External pillar that gives each node its roles, addresses and the secrets that its roles need.

It is for a Salt master without MetalK8s. The minion that holds the CAs also receives the x509
signing policies of all nodes.

.. code-block:: yaml

    ext_pillar:
      - metalk8s_expand:
          master_id: bootstrap_master
          kubeconfig: /etc/salt/metalk8s-expand.kubeconfig

The cluster description (``metalk8s:cluster``) and the node list (``metalk8s_expand:nodes``) come
from the pillar of ``master_id``, and the Node objects come from the API. The minion's own pillar is
never read, because a minion can override it.
"""

from metalk8s_expand.deployments.standalone.node_pillar import compile_pillar
from metalk8s_expand.loader import detect_mixed_installation

__virtualname__ = "metalk8s_expand"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


def ext_pillar(minion_id, pillar, master_id=None, kubeconfig="/etc/kubernetes/admin.conf"):
    """Return the pillar data of ``minion_id``, which is empty if ``metalk8s:cluster`` is not set.

    master_id
        ID under which the master's own pillar is compiled, ``<id>_master``. By default, it is
        derived from the master's configuration.

    kubeconfig
        Kubeconfig that permits reading Nodes. While the file is missing, the cluster is assumed to
        have no Node objects. If the API is unreachable, the pillar contains the error as
        ``metalk8s:api_error`` and the data for renewing certificates, but no list of API servers
        or etcd members.
    """
    return compile_pillar(__opts__, minion_id, master_id, kubeconfig)
