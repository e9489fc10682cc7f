"""Backs up all data in storage to one encrypted file, and restores it."""
