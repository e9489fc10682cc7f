"""The first phase of a migration and of `sync`: routes the challenges, and orders the certificates."""
