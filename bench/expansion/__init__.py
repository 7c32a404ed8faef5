"""Time complete expansions on lab hosts, and compare them with other ways to add the same nodes.

The hosts run real Salt, etcd and Kubernetes, and share this machine's CPUs. ``ROUNDS`` sets the
number of runs per scenario (default: 3). ``WORKS`` is a comma-separated list of the scenarios to
run (default: all). These use this project's standalone deployment, or no Salt at all:

* ``expand``: add four nodes with ``expand``, then run it again with nothing to do;
* ``writes``: the longest gap between Kubernetes API writes during ``expand``;
* ``single``: add one worker, then one control-plane node, with ``expand``;
* ``hand``: add the four nodes by running the ``deploy_node`` orchestration for one at a time;
* ``floor``: add them with a shell script over parallel SSH, as a lower bound on the time;
* ``playbook``: add them with an Ansible playbook;
* ``kubeadm``: add one worker and one control-plane node with ``kubeadm join``.

These use the lab's imitation of MetalK8s's Salt states:

* ``metalk8s``: add six nodes with ``expand``;
* ``metalk8s-prepared``: the same after ``prepare``, then remove one control-plane node;
* ``metalk8s-hand``: add the same nodes with ``deploy_node``, one at a time;
* ``metalk8s-single``: add one prepared worker;
* ``metalk8s-workers``: controller manager restarts and downtime while adding four workers;
* ``metalk8s-snapshot``: snapshot a 1.5 GB etcd database, with this extension and with etcdctl;
* ``metalk8s-member``: the longest gap between writes while that etcd gets a second member.
"""

from bench.expansion.measure import run_benchmarks

__all__ = ["run_benchmarks"]
