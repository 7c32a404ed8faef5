"""Download, verify and retain etcd snapshots."""
