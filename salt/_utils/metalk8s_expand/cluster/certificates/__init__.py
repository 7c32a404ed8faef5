"""Node certificates: where they are, when they expire, and how they are signed.

Each certificate is identified by its "purpose", a name such as ``kubelet-client`` or ``apiserver``.
"""
