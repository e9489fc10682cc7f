"""Publishes a release on GitHub and in a container registry. See scripts/publish."""
