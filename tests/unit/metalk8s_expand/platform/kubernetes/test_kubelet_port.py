"""The check of a kubelet's port, on loopback."""

import socket
import threading

import mock
import pytest

from metalk8s_expand.platform.kubernetes import readiness
from tests.timing import GENEROUS_S


@pytest.mark.heavy
def test_kubelet_is_reached_although_first_packet_is_lost() -> None:
    assert readiness.KUBELET_TIMEOUT_S > 1, "Linux repeats a lost first packet after one second"
    with socket.socket() as kubelet, socket.socket() as other:
        kubelet.bind(("127.0.0.1", 0))
        kubelet.listen(0)
        address = kubelet.getsockname()
        with mock.patch.multiple(readiness, KUBELET_PORT=address[1], KUBELET_TIMEOUT_S=GENEROUS_S):
            # The kernel drops the first packet while the queue of the listener is full.
            other.connect(address)
            accept = threading.Timer(0.3, kubelet.accept)
            accept.start()
            assert readiness.find_unreachable_kubelets({"w-1": address[0]}) == {}
            accept.join()
