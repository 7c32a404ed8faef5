"""Parse and evaluate the firewall rules of a host."""
