# The architecture from MetalK8s's "Cluster expansion" guide: three control-plane nodes including the bootstrap node,
# one infra node and one worker. worker-2 is not declared, so that you can follow the guide by hand with it. The
# version and the networks default to those of the cluster.
metalk8s_expand:
  # All hosts share one disk, on a machine that may be busy.
  preflight:
    thresholds:
      fsync_warning_ms: 1000
      fsync_error_ms: 10000
  nodes:
    cp-1:
      profile: control-plane
      address: 10.200.0.11
    cp-2:
      profile: control-plane
      address: 10.200.0.12
    infra-1:
      profile: infra
      address: 10.200.0.13
    worker-1:
      labels: {example.com/rack: r7}
      profile: worker
      address: 10.200.0.14
