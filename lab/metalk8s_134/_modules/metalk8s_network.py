"""Inspect the host's network. Like the original, this needs psutil's compiled module."""

import ipaddress
import socket

import psutil


def get_ip_from_cidrs(cidrs, current_ip=None):
    """Return ``current_ip`` if the host still has it in these networks, else its first address."""
    own = sorted(
        ipaddress.ip_address(entry.address)
        for entries in psutil.net_if_addrs().values()
        for entry in entries
        if entry.family == socket.AF_INET
    )
    addresses = [each for cidr in cidrs for each in own if each in ipaddress.ip_network(cidr)]
    if current_ip and ipaddress.ip_address(current_ip) in addresses:
        return current_ip
    return str(addresses[0]) if addresses else None


def list_listeners(port):
    """Return the ID and the name of each process that listens on a TCP port."""
    return [
        (connection.pid, psutil.Process(connection.pid).name())
        for connection in psutil.net_connections("tcp")
        if connection.status == psutil.CONN_LISTEN and connection.laddr.port == port
    ]
