"""Private CAs: their roots, intermediates and CRLs."""
