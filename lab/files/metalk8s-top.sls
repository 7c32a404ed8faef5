# Replaces MetalK8s's pillar. Every minion gets the description of the cluster.
@SALTENV@:
  '*':
    - cluster
