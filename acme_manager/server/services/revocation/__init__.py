"""Revokes certificates at their CA, retries failed revocations, and prevents the reuse of revoked keys."""
