"""Code shared by all runner functions: argument parsing, the call context and locking."""
