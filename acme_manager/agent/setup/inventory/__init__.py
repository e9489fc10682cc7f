"""Finds the certificates that a host has before a migration, their users, and the ACME clients that renew them.

Everything here blocks. No ACME client is run: the modules read the clients' files.
"""
