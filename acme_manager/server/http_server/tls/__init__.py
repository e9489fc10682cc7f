"""The server's own TLS: contexts, handshakes, and the certificate that the server orders for itself."""
