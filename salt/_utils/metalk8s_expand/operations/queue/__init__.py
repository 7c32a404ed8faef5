"""A queue of requests to add nodes, which arrive as Salt events, and the code that processes it."""
