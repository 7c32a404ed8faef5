"""Cordon a node and evict its Pods."""
