"""Parse the packet filter rules of a host and predict what they do with a packet."""
