"""The infrastructure that the programs share: configuration, storage, network, logging and helpers."""
