"""Node certificates: where they are, when they expire, and how they are signed.

Each certificate is identified by its "purpose", a name such as ``kubelet-client`` or ``apiserver``.
To check them, start at ``collection``, which queries the minions from the master. A minion answers
through ``inspection``, ``x509`` turns what it has read into entries, and ``expiry`` judges those.
To renew them in the standalone deployment, ``signing`` sends one request to the CA minion, which
applies ``signing_policies``.
"""
