"""Take a node out of MetalK8s's container image registry before the node is drained.

The registry operator creates a NodeSolutionArchive object (an "archive") for each image archive on
each node with the registry role. An agent Pod on that node manages them. It "releases" an archive
by removing its finalizer, which lets the deletion of the object complete.
"""
