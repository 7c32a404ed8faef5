"""Files that ``test_metalk8s_archive.py`` puts on its host. They share the directory /run/fakes.

* ``api.py`` is the API server, and ``saltutil.py`` and ``metalk8s_etcd.py`` stand in for the
  minions and for etcd. They append each change to the file ``calls``.
* ``archive.py`` is a runner that starts the jobs, and sets the flags ``up`` and ``unready``.
"""
