"""The sources of DNS providers that registry.py searches, one module for each."""
