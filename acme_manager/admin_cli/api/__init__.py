"""Access to the server's API: saved contexts, verified connections and requests."""
