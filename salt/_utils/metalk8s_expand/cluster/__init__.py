"""Access to the running cluster, and the checks and changes that several features share."""
