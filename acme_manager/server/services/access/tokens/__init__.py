"""API tokens: validation, storage, authentication and cleanup."""
