"""The outgoing HTTP client: connection pool, proxies and TLS contexts."""
