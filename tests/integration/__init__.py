"""Test the library against a real etcd and kube-apiserver on loopback.

etcd is started the way its static Pod would start it.
"""
