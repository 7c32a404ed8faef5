"""What a deployment implements, and the data that it returns. Start at ``deployment``.

A ``Deployment`` has a ``host_profile`` for the preflight, and an ``installer`` for the expansion.
The installer's ``traits`` say what its states do, so that a run can plan around them without
knowing whose states they are.
"""
