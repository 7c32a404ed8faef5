"""Clients that the Salt master uses to call the Kubernetes API.

Start at ``client``, whose ``Kube`` has the calls for each kind of object. Objects stay
dictionaries, which ``types`` describes and ``metadata`` reads. Requests go through ``api``, which
follows the policy in ``retries``. When one fails, ``diagnosis`` finds the cause, and ``repairs``
the command to suggest. ``conflicts`` repeats an update that has lost a race.
"""
