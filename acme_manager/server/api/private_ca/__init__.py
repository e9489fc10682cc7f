"""Routes for the revocations, roots and CRLs of private CAs."""
