"""Bulk operations, which replace, renew or revoke many certificates at once."""
