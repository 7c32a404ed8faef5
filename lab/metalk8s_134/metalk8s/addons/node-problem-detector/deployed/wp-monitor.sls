List the peers of node-problem-detector:
  metalk8s_addons.peers_listed:
    - name: npd-wp-peers
