"""The impact analysis: what stops working if something is deleted, revoked, replaced or retired."""
