"""Finds certificates by what only storage knows: fingerprints, earlier versions and deleted certificates.

Each node builds its own indexes at their first use, and stores nothing. An index only says where to look: every match
is read from storage again. Start reading at `storage_index.py`.
"""
