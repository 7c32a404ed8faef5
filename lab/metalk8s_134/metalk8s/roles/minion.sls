include:
  - metalk8s.salt.minion.configured
