"""Run the "lab": a test environment for this project, with several hosts on one machine.

Each host is a systemd-nspawn container with systemd and sshd. The bootstrap host runs the Salt
master and a one-node Kubernetes cluster. The other hosts start out "blank", without Kubernetes or
Salt, so that they can be added to the cluster.

The entry point is ``lab/lab``. It needs only the standard library.
"""
