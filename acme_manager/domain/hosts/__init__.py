"""What agents and the server exchange about the certificates on a host."""
