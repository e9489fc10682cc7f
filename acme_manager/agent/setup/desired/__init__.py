"""The desired state of a host. The commands of the setup differ only in how they edit that state."""
