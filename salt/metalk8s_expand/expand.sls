# The pillar key metalk8s_expand_run holds the arguments of the runner's expand, such as nodes and max_parallel.
# Without it, all declared nodes are added. With test=True, the state only shows what it would change.
Expand the cluster:
  metalk8s_expand.expanded_from_pillar: []
