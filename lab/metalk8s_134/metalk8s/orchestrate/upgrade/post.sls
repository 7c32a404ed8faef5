{#- The end of an upgrade to 134. It reaches every accepted minion, even one that has no Node and was not upgraded. -#}
Cleanup Rocky Linux workaround grains:
  salt.state:
    - tgt: '*'
    - saltenv: {{ saltenv }}
    - sls: [metalk8s.node.cleanup-rocky-grains]
