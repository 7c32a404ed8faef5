"""Download, verify and retain etcd snapshots.

Start at ``backup``. It has ``snapshot_policy`` choose a member, and downloads through
``grpc_download`` or the slower ``gateway_download``. ``bbolt`` verifies the file, and ``directory``
stores it.
"""
