"""What all runner functions share: argument parsing, the call context, and the exclusive run."""
