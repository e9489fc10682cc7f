"""The services behind the ACME server. The protocol itself is in server/acme_server."""
