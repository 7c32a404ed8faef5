"""
Sign the certificates of nodes, on the minion that holds the CAs.
"""

from metalk8s_expand.cluster.certificates import signing
from metalk8s_expand.loader import detect_mixed_installation

__virtualname__ = "metalk8s_expand_ca"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


def sign(public_keys, **kwargs):
    """
    Sign certificates for the minion that sent this request through the master, using that minion's
    signing policies. The requester chooses only the public keys. Salt's ``x509`` module rejects
    anything that the policy for the node and purpose does not allow.

    public_keys
        Public key of each certificate as PEM, by purpose (the certificate's name, such as
        ``kubelet-client``).

    Returns ``signed``, with the certificates in PEM format, and ``refused``, with the reason for
    each rejection. Both are keyed by purpose. If there is no requester, as in a direct call from
    the command line, every certificate is rejected.

    CLI Example:

    .. code-block:: bash

        salt-call publish.publish bootstrap metalk8s_expand_ca.sign '{kubelet-client: …}'
    """
    requester = kwargs.get("__pub_id", "")
    caller = {"__pub_id": requester} if requester else {}

    def sign_one(policy, public_key):
        return __salt__["x509.sign_remote_certificate"](
            policy, {"public_key": public_key}, **caller
        )

    return signing.sign_all(requester, public_keys, sign_one)
