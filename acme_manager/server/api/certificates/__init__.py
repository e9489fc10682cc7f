"""Routes that request, find, change and delete certificates."""
