"""
Issue and renew the certificates of a node, and make sure that its ports serve them.
"""

from metalk8s_expand.cluster.certificates import inspection, signing
from metalk8s_expand.commands.boundary import state_boundary
from metalk8s_expand.loader import detect_mixed_installation
from metalk8s_expand.platform.clock import Clock

__virtualname__ = "metalk8s_expand_certificates"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


@state_boundary
def signed(name, certificates, contents, ca_server=None, days_remaining=30):
    """
    Ensure that the node has valid certificates. Private keys are generated on this host.

    The state compares the existing files with ``contents``, and sends one request to the CA minion
    for all that differ or expire soon. If all are up to date, it sends no request.

    name
        An arbitrary label. It is only displayed.
    certificates
        Path of each certificate without the file extension, by purpose (the certificate's name,
        such as ``kubelet-client``).
    contents
        What each certificate must contain, by purpose: ``subject``, ``names`` and ``authority``.
        The last is the path of the CA below ``/etc/kubernetes/pki``, without the file extension.
    ca_server
        ID of the minion that signs the certificates. By default, this host signs them itself.
    days_remaining
        Renew a certificate that expires in fewer than this many days.

    The changes give the reason for each new certificate, by purpose. If the CA minion does not
    respond or rejects any certificate, the state fails and writes nothing.
    """
    reasons = signing.find_due_certificates(certificates, contents, Clock().now(), days_remaining)
    if not reasons or __opts__["test"]:
        return reasons

    signer = ca_server or __opts__["id"]

    def publish(public_keys):
        return __salt__["publish.publish"](
            signer, signing.SIGN_FUNCTION, arg=[dict(public_keys)], timeout=60
        )

    def sign(public_keys):
        if ca_server:
            # Salt can lose a request. For example, if a master gets its first two at once, they
            # race to create its publish_auth directory, and one fails. See ``minion_pub``, which
            # still has this race in Salt 3008.3:
            # https://github.com/saltstack/salt/blob/1403e00916e8/salt/daemons/masterapi.py
            responses = publish(public_keys) or publish(public_keys)
        else:
            responses = {signer: __salt__[signing.SIGN_FUNCTION](public_keys, __pub_id=signer)}
        return signing.extract_signed_certificates(signer, responses, __opts__.get("saltenv"))

    return signing.renew(certificates, reasons, sign)


@state_boundary
def served(name, certificates, address, timeout=120):
    """
    Ensure that each port of the node serves the certificate that is on disk. The kubelet is
    restarted if necessary. All other processes reload their files, so the state waits for them.

    name
        An arbitrary label. It is only displayed.
    certificates
        Path of each certificate without the file extension, by purpose (the certificate's name,
        such as ``kubelet-server``).
    address
        The node's address.
    timeout
        Seconds to wait. The state then fails and lists the ports that serve another certificate.
    """
    clock = Clock()

    def inspect():
        return inspection.inspect_certificates(certificates, address, clock=clock)

    return inspection.reload_certificates(
        inspect, __salt__["service.restart"], timeout, test=__opts__["test"], clock=clock
    )
