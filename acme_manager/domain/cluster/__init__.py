"""What the nodes of a cluster agree on: format versions, and the server's identity."""
