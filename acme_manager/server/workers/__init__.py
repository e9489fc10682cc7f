"""Background loops that run alongside the API, one file each."""
