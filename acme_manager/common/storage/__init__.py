"""Implements the Storage port on Vault KV v2, and defines every storage path."""
