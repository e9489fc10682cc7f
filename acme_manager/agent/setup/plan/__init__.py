"""Plans the changes that give a host its desired state. Planning reads facts, and changes nothing."""
