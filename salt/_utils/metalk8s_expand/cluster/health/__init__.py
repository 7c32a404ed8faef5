"""Judge nodes by what any deployment leaves in the API, without needing their saltenv.

Start at ``verification``, which says what makes a node healthy.
"""
