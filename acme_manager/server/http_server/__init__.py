"""The HTTP server below the API, the web UI and the ACME server: connections, TLS, forwarding and authentication."""
