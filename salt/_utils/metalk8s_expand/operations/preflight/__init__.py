"""Check the cluster and the new hosts before anything is changed."""
