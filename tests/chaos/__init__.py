"""Inject faults throughout an expansion on real nodes, and verify that no write is lost.

This is a tool for developers only.
"""
