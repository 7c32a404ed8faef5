# Only the master gets the node declarations.
base:
  'bootstrap_master':
    - metalk8s_expand
