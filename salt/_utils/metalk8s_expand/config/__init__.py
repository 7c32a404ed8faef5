"""The operator's declaration in the pillar, and the cluster's own configuration."""
