"""Pages of the inventory and the compliance report."""
