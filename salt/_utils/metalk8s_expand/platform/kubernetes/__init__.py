"""Clients that the Salt master uses to call the Kubernetes API.

Start at ``client``, whose ``Kube`` has the calls for each kind of object. Objects stay
dictionaries. Requests go through ``api``, which follows the policy in ``retries``. When one fails,
``diagnosis`` has its cause and the next step.
"""
