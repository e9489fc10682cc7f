"""The inventory and the compliance report."""
